"""The servers and files of one data set. Each is made when a row first needs it, and lasts for the later rows."""

import contextlib
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from connection import Failure
from delay import delayed
from servers import Server, Setup, await_leader, free_ports, start, start_skink, start_valkey
from templates import Data, Fields
from timing import Cost, timed

# SQLite's form of the users and orders. Its only indexes are on the keys.
TABLES = """
CREATE TABLE users(key TEXT PRIMARY KEY, name, email, age INTEGER, city, visits);
CREATE TABLE orders(key TEXT PRIMARY KEY, buyer INTEGER, total);
INSERT INTO users SELECT 'user:' || value, hex(randomblob(6)), hex(randomblob(10)), value % 60 + 18,
    'city' || (value % 100), 0 FROM generate_series(0, {size} - 1);
INSERT INTO orders SELECT 'order:' || value, value * 7, value % 500 FROM generate_series(0, {size} / 10 - 1);
"""


def new_folder(stack: contextlib.ExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="skink-tools.")))


@dataclass
class Peers:
    """Valkey and SQLite with the data set, and the files that all builds of Skink import."""

    stack: contextlib.ExitStack
    setup: Setup
    data: Data
    round_trip: float
    # Skink's exports by their formats.
    exports: dict[str, Path] = field(default_factory=dict)

    @cached_property
    def folder(self) -> Path:
        return new_folder(self.stack)

    @cached_property
    def commands(self) -> Path:
        path, size = self.folder / "commands.resp", self.setup.size
        with path.open("wb") as file:
            for template, count in self.data.steps:
                fields = Fields(size, size)
                file.writelines(fields.expand(template, number)[0] for number in range(count(size)))
        return path

    def beside_valkey(self, name: str) -> Path:
        return self.setup.valkey.resolve().with_name(name)

    def pipe(self, server: Server) -> Cost:
        """Loads the data set into a server of either system."""
        return self.cli(server, "--pipe", stdin=self.commands)

    def cli(self, server: Server, *words: object, **input_file: Path) -> Cost:
        with delayed(server.port, self.round_trip) as port:
            command = [self.beside_valkey("valkey-cli"), "-e", "-h", "127.0.0.1", "-p", port, *words]
            return timed(command, server, **input_file)

    def start_valkey(self, stack: contextlib.ExitStack, *flags: object) -> Server:
        return start_valkey(stack, replace(self.setup, replicas=1), new_folder(stack), None, flags)

    @cached_property
    def valkey(self) -> tuple[Server, Cost]:
        server = self.start_valkey(self.stack)
        return server, self.pipe(server)

    @cached_property
    def rdb(self) -> tuple[Path, Cost]:
        path = self.folder / "dump.rdb"
        return path, self.cli(self.valkey[0], "--rdb", path)

    @cached_property
    def start_from_rdb(self) -> Cost:
        folder, ports = self.rdb[0].parent, free_ports(1)
        with contextlib.ExitStack() as stack:
            began = time.monotonic()
            processes = [start(stack, [self.setup.valkey, "--bind", "127.0.0.1", "--port", *ports, "--dir", folder])]
            server = Server(processes, await_leader(processes, ports), None)
            return Cost(server.cpu(), time.monotonic() - began)

    @cached_property
    def database(self) -> Path:
        path = self.folder / "rows.db"
        timed(["sqlite3", path, TABLES.format(size=self.setup.size)])
        return path


@dataclass
class Site:
    """One build of Skink with the data set."""

    peers: Peers
    program: Path

    @cached_property
    def folder(self) -> Path:
        return new_folder(self.peers.stack)

    def start(self, stack: contextlib.ExitStack, ports: Sequence[int] = (), flags: Sequence[object] = ()) -> Server:
        return start_skink(stack, replace(self.peers.setup, skink=self.program), new_folder(stack), None, ports, flags)

    def fill(self, server: Server) -> Server:
        self.peers.pipe(server)
        server.call("CHECKPOINT")
        return server

    @cached_property
    def server(self) -> Server:
        return self.fill(self.start(self.peers.stack))

    @contextlib.contextmanager
    def empty_server(self) -> Iterator[Server]:
        """Yields a new server, which must get all keys."""
        expected = self.peers.valkey[0].call("DBSIZE")
        with contextlib.ExitStack() as stack:
            server = self.start(stack)
            yield server
            if server.call("DBSIZE") != expected:
                raise Failure("the server has the wrong number of keys")

    def tool(self, words: Sequence[object], server: Server, *others: Server) -> Cost:
        """Runs a subcommand that connects to `server`. The CPU time of `others` counts too."""
        with delayed(server.port, self.peers.round_trip) as port:
            return timed([self.program, *words, "--connect", f"127.0.0.1:{port}"], server, *others)

    @cached_property
    def backup(self) -> tuple[Path, Cost]:
        path = self.folder / "backups"
        return path, self.tool(["backup", "--to", path], self.server)
