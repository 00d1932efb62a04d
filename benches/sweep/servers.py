"""Starts Skink and Valkey on loopback, alone or with two more replicas, with every write synced."""

import argparse
import contextlib
import shutil
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from connection import TIMEOUT, Connection, Failure
from scripts import SCRIPTS
from templates import Data, Fields


@dataclass(frozen=True)
class Setup:
    """The programs, the size of the data sets, and the number of servers of each system."""

    skink: Path
    valkey: Path
    size: int
    replicas: int


@dataclass(frozen=True)
class Server:
    """The processes of one system, and the port of the one that leads."""

    processes: Sequence[subprocess.Popen[bytes]]
    port: int
    tls: tuple[int, ssl.SSLContext] | None

    def connect(self) -> Connection:
        return Connection(*self.tls) if self.tls else Connection(self.port)

    def call(self, *words: str) -> bytes:
        return call(self.port, *words)

    def cpu(self) -> float:
        """Seconds of user and system time of all threads. These clocks are finer than the ticks in /proc."""
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in self.processes)

    def settle(self, limit: float = 10.0) -> None:
        """Waits until background work has ended."""
        deadline, quiet = time.monotonic() + limit, 0
        while quiet < 2 and time.monotonic() < deadline:
            before = self.cpu()
            time.sleep(0.06)
            quiet = quiet + 1 if self.cpu() - before < 0.002 * len(self.processes) ** 1.5 else 0


def program(text: str) -> Path:
    """Parses an argument that names a program."""
    if path := shutil.which(text):
        return Path(path).absolute()
    raise argparse.ArgumentTypeError(f"there is no program '{text}'")


def call(port: int, *words: str) -> bytes:
    with contextlib.closing(Connection(port)) as connection:
        return connection.call(*words)


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def start(stack: contextlib.ExitStack, command: Sequence[object]) -> subprocess.Popen[bytes]:
    """Starts a process that is killed when the stack ends."""
    process = subprocess.Popen([str(word) for word in command], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


def await_leader(processes: Sequence[subprocess.Popen[bytes]], ports: Sequence[int]) -> int:
    """Returns the port of the server that leads, once all others follow it."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline and all(process.poll() is None for process in processes):
        with contextlib.suppress(OSError, Failure):
            states = [call(port, "INFO", "replication") for port in ports]
            # To a client of Redis, every replica of Skink is a master.
            marks = (b"master_link_status:up", b"replica_role:follower")
            others = [port for port, state in zip(ports, states, strict=True) if not any(it in state for it in marks)]
            if len(others) == 1:
                for port in ports:
                    call(port, "DBSIZE")
                return others[0]
        time.sleep(0.01)
    raise Failure(f"{processes[0].args!r} did not start")


def start_skink(
    stack: contextlib.ExitStack,
    setup: Setup,
    folder: Path,
    tls: ssl.SSLContext | None,
    ports: Sequence[int] = (),
    flags: Sequence[object] = (),
) -> Server:
    """Starts the replicas. `ports` has those for clients, and then as many for the replicas themselves."""
    ports = ports or free_ports(2 * setup.replicas)
    ports, peers = ports[: setup.replicas], ports[setup.replicas :]
    members = ",".join(f"{number}=127.0.0.1:{peer}" for number, peer in enumerate(peers, 1))
    processes = []
    for number, (port, peer) in enumerate(zip(ports, peers, strict=True), 1):
        command = [setup.skink, "serve", "--data", folder / f"skink{number}", "--listen", f"127.0.0.1:{port}"]
        if setup.replicas > 1:
            command += ["--replica", str(number), "--peer-listen", f"127.0.0.1:{peer}", "--cluster", members]
        if tls:
            command += ["--tls-cert", folder / "certificate.pem", "--tls-key", folder / "key.pem"]
        processes.append(start(stack, [*command, *flags]))
    port = await_leader(processes, ports)
    return Server(processes, port, (port, tls) if tls else None)


def start_valkey(
    stack: contextlib.ExitStack, setup: Setup, folder: Path, tls: ssl.SSLContext | None, flags: Sequence[object] = ()
) -> Server:
    tls_port, *ports = free_ports(setup.replicas + 1)
    settings = "--bind 127.0.0.1 --appendonly yes --appendfsync always --auto-aof-rewrite-percentage 0"
    processes = []
    for port in ports:
        (data := folder / f"valkey{port}").mkdir()
        command: list[object] = [setup.valkey, "--port", port, "--dir", data, "--save", "", *settings.split()]
        command += ["--repl-diskless-sync-delay", 0, "--client-output-buffer-limit", "replica 0 0 0"]
        if port != ports[0]:
            command += ["--replicaof", "127.0.0.1", ports[0]]
        elif tls:
            command += ["--tls-port", tls_port, "--tls-auth-clients", "no"]
            command += ["--tls-cert-file", folder / "certificate.pem", "--tls-key-file", folder / "key.pem"]
        processes.append(start(stack, [*command, *flags]))
    return Server(processes, await_leader(processes, ports), (tls_port, tls) if tls else None)


def create_certificate(folder: Path) -> ssl.SSLContext:
    """Writes a certificate and its key, and returns the settings of a client that trusts it."""
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost"
    extensions = "-addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE"
    command = ["openssl", *request.split(), *extensions.split(), "-out", "certificate.pem", "-keyout", "key.pem"]
    subprocess.run(command, cwd=folder, check=True, capture_output=True, timeout=TIMEOUT)
    return ssl.create_default_context(cafile=folder / "certificate.pem")


def load(servers: Sequence[Server], data: Data, size: int) -> None:
    """Fills the servers in order, in pipelines of about 256 KiB."""
    connections = [Connection(server.port) for server in servers]
    for template, count in data.steps:
        fields, pipeline, last = Fields(size, data.keys(size)), bytearray(), count(size) - 1
        for number in range(last + 1):
            pipeline += fields.expand(template, number)[0]
            if len(pipeline) > 1 << 18 or number == last:
                for connection in connections:
                    connection.exchange(bytes(pipeline))
                pipeline.clear()
    for connection in connections:
        connection.close()


@contextlib.contextmanager
def running(setup: Setup, data: Data) -> Iterator[tuple[Server, Server]]:
    """Starts Skink and Valkey on new directories, and loads the scripts and the data."""
    with tempfile.TemporaryDirectory(prefix="skink-sweep.") as name, contextlib.ExitStack() as stack:
        tls = create_certificate(Path(name)) if data.tls else None
        skink, valkey = start_skink(stack, setup, Path(name), tls), start_valkey(stack, setup, Path(name), tls)
        for server in (skink, valkey):
            for source in SCRIPTS.values():
                server.call("FUNCTION" if source.startswith("#!") else "SCRIPT", "LOAD", source)
        load((skink, valkey), data, setup.size)
        skink.call("CHECKPOINT")
        skink.settle(30.0)
        yield skink, valkey
