"""What the benchmark measures: data sets, and the rows that run on each in order."""

import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass

from delay import delayed
from rows import JOB, filling
from servers import free_ports
from sites import Peers, Site
from templates import Data
from timing import Cost, settled_cpu, timed, wait_for


@dataclass(frozen=True)
class Peer:
    name: str
    run: Callable[[Peers], Cost]


@dataclass(frozen=True)
class Task:
    """A row: what Skink does, and the nearest thing that another system does."""

    name: str
    ours: Callable[[Site], Cost]
    peer: Peer | None = None


def pipe(site: Site) -> Cost:
    with site.empty_server() as server:
        return site.peers.pipe(server)


def export(site: Site, kind: str) -> Cost:
    path = site.folder / f"keys.{kind}"
    cost = site.tool(["export", path, "--format", kind], site.server)
    site.peers.exports.setdefault(kind, path)
    return cost


def import_file(site: Site, kind: str) -> Cost:
    if kind != "rdb" and kind not in site.peers.exports:
        export(site, kind)
    path = site.peers.rdb[0] if kind == "rdb" else site.peers.exports[kind]
    with site.empty_server() as server:
        return site.tool(["import", path], server)


def import_from(site: Site) -> Cost:
    source = site.peers.valkey[0]
    with site.empty_server() as server, delayed(source.port, site.peers.round_trip) as port:
        return site.tool(["import", "--from", f"redis://127.0.0.1:{port}"], server, source)


def move_slots(site: Site) -> Cost:
    """Moves half of the slots of one shard to an empty one."""
    replicas, shard_map = site.peers.setup.replicas, site.folder / "shards.toml"
    free = free_ports(4 * replicas)
    shards = {"a": free[: 2 * replicas], "b": free[2 * replicas :]}
    addresses = {name: [f"127.0.0.1:{port}" for port in ports[:replicas]] for name, ports in shards.items()}
    shard_map.write_text("".join(f"[shards.{name}]\nservers = {servers}\n" for name, servers in addresses.items()))
    with contextlib.ExitStack() as stack:
        source, target = (site.start(stack, shards[name], ["--shard", name, "--shard-map", shard_map]) for name in "ab")
        site.tool(["slots", "assign", "0-16383", "--to", "a"], source)
        return site.tool(["slots", "move", "8192-16383", "--to", "b"], site.fill(source), target)


def migrate_slots(peers: Peers) -> Cost:
    with contextlib.ExitStack() as stack:
        buses = free_ports(2)
        nodes = [peers.start_valkey(stack, "--cluster-enabled", "yes", "--cluster-port", bus) for bus in buses]
        source, target = nodes
        source.call("CLUSTER", "ADDSLOTSRANGE", "0", "16383")
        source.call("CLUSTER", "MEET", "127.0.0.1", str(target.port), str(buses[1]))
        wait_for("the cluster", lambda: all(b"state:ok" in node.call("CLUSTER", "INFO") for node in nodes))
        peers.pipe(source)
        name, before, start = target.call("CLUSTER", "MYID").decode(), settled_cpu(nodes), time.monotonic()
        source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "8192", "16383", "NODE", name)
        wait_for("the move", lambda: b" 0-8191\n" in source.call("CLUSTER", "NODES"))
        wall = time.monotonic() - start
        return Cost(settled_cpu(nodes) - before, wall)


PIPE = Peer("valkey-cli --pipe", lambda peers: peers.valkey[1])
SAVE = Peer("valkey-cli --rdb", lambda peers: peers.rdb[1])
START = Peer("Start from RDB", lambda peers: peers.start_from_rdb)
SAVE_AND_START = Peer("--rdb, then a start", lambda peers: peers.rdb[1] + peers.start_from_rdb)
CHECK = Peer("valkey-check-rdb", lambda peers: timed([peers.beside_valkey("valkey-check-rdb"), peers.rdb[0]]))


def transfers(shape: str, *kinds: str) -> list[Task]:
    """The rows that move a data set in and out, also as files of these kinds."""

    def exporting(kind: str) -> Task:
        return Task(f"export {kind}, {shape}", lambda site: export(site, kind), SAVE)

    def importing(kind: str) -> Task:
        return Task(f"import {kind}, {shape}", lambda site: import_file(site, kind), START if kind == "rdb" else PIPE)

    return [
        Task(f"valkey-cli --pipe, {shape}", pipe, PIPE),
        *map(exporting, kinds),
        *(importing(kind) for kind in ("rdb", *kinds) if kind != "resp"),
        Task(f"import --from, {shape}", import_from, SAVE_AND_START),
    ]


def statement(name: str, ours: str, theirs: str = "") -> Task:
    """A row of the shell, and SQLite's text for it."""
    peer = Peer("SQLite", lambda peers: timed(["sqlite3", "-csv", peers.database, theirs])) if theirs else None
    return Task(name, lambda site: site.tool(["shell", "-c", f".mode csv\n{ours}"], site.server), peer)


def query(name: str, text: str) -> Task:
    """A row whose text is the same for SQLite, except for the names of the tables."""
    return statement(f"SQL: {name}", text, text.replace("'user:%'", "users").replace("'order:%'", "orders"))


USERS = "HSET user:{i} name {v12} email {v20} age {i%60+18} city city{i%100} visits 0", lambda n: n
ORDERS = "HSET order:{i} buyer {i*7} total {i%500}", lambda n: n // 10
# Fifty queues each of BullMQ and Sidekiq.
QUEUES = (
    ("HSET bull:q{i}:meta version 1; SET bull:q{i}:id 1; SADD queues q{i}", lambda _: 50),
    ("HSET bull:q{i%50}:{i} name mail timestamp 1700000000000; LPUSH bull:q{i%50}:wait {i}", lambda n: n // 2),
    ("LPUSH queue:q{i%50} " + JOB, lambda n: n // 2),
)

TABLE: list[tuple[Data, list[Task]]] = [
    (Data((("SET key:{i} {v16}", lambda n: n),)), transfers("strings", "jsonl", "csv")),
    (
        Data((USERS,)),
        [
            *transfers("hashes", "jsonl", "csv", "resp"),
            Task("backup", lambda site: site.backup[1], SAVE),
            Task("backup, unchanged", lambda site: site.tool(["backup", "--to", site.backup[0]], site.server), SAVE),
            Task("verify", lambda site: timed([site.program, "verify", site.backup[0]]), CHECK),
            Task(
                "restore",
                lambda site: timed([site.program, "restore", site.backup[0], "--data", site.folder / "restored"]),
                START,
            ),
            Task("slots move, half", move_slots, Peer("MIGRATESLOTS", migrate_slots)),
        ],
    ),
    (Data((filling("RPUSH queue:default", JOB),)), transfers("one list", "jsonl")),
    (
        Data((USERS, ORDERS)),
        [
            query("count", "SELECT count(*) FROM 'user:%';"),
            query("GROUP BY", "SELECT city, count(*), avg(age) FROM 'user:%' GROUP BY city;"),
            query("one key", "SELECT name FROM 'user:%' WHERE key = 'user:711';"),
            query(
                "join by key",
                "SELECT u.city, sum(o.total) FROM 'order:%' o JOIN 'user:%' u ON u.key = 'user:' || o.buyer "
                "GROUP BY 1;",
            ),
            query("join by field", "SELECT count(*) FROM 'order:%' o JOIN 'user:%' u ON u.age = o.buyer;"),
            statement(
                "COUNT WHERE KEY",
                "COUNT WHERE KEY LIKE 'user:%';",
                "SELECT count(*) FROM users WHERE key GLOB 'user:*';",
            ),
            statement(
                "READ WHERE a field",
                "READ name WHERE KEY LIKE 'user:%' AND city = 'city7';",
                "SELECT key, name FROM users WHERE city = 'city7';",
            ),
            statement(
                "READ WHERE KEY, all rows",
                "READ name, age WHERE KEY LIKE 'user:%';",
                "SELECT key, name, age FROM users ORDER BY key;",
            ),
            statement(
                "UPDATE WHERE KEY IN, 1 %",
                "UPDATE WHERE KEY IN (SELECT key FROM 'user:%' WHERE city = 'city7') SET visits = visits + 1;",
                "UPDATE users SET visits = visits + 1 WHERE city = 'city7';",
            ),
            statement(
                "DELETE WHERE, 1 %", "DELETE WHERE KEY LIKE 'user:12%';", "DELETE FROM users WHERE key GLOB 'user:12*';"
            ),
        ],
    ),
    (Data(QUEUES), [statement("SHOW QUEUES", "SHOW QUEUES;"), statement(".tables", ".tables")]),
]
