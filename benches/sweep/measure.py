"""Runs one row on both systems."""

import contextlib
import random
import selectors
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from connection import PING, TIMEOUT, Connection, Failure
from servers import Server
from templates import Data, Fields, Row

# The CPU time of each Skink server after which a row ends early. Valkey then gets as many requests.
SECONDS = 0.4


@dataclass(frozen=True)
class Result:
    """Microseconds per request, and the bytes of all replies."""

    cpu: float
    wall: float
    received: int


def prepare(row: Row, fields: Fields) -> list[list[list[bytes]]]:
    """Returns, for each client, the round trips of each of its pipelines."""
    work: list[list[list[bytes]]] = [[] for _ in range(row.clients)]
    for number in range(max(row.count // row.depth, row.clients)):
        client = number % row.clients
        requests = [fields.expand(row.request, number * row.depth + offset, client) for offset in range(row.depth)]
        work[client].append([b"".join(trip) + PING for trip in zip(*requests, strict=True)])
    return work


@dataclass
class Run:
    """One row on one server."""

    server: Server
    row: Row
    fields: Fields
    selector: selectors.BaseSelector = field(default_factory=selectors.DefaultSelector)
    connections: list[Connection] = field(default_factory=list)
    last_reply: float = 0.0

    def open(self) -> Connection:
        self.connections.append(self.server.connect())
        return self.connections[-1]

    def listener(self, number: int) -> None:
        connection, request = self.open(), self.fields.expand(self.row.listen, number, number)[0]
        connection.exchange(b"")
        connection.socket.sendall(request)
        self.selector.register(connection.socket, selectors.EVENT_READ, (connection, request))

    def client(
        self, connection: Connection, pipelines: list[list[bytes]], is_over: Callable[[], bool]
    ) -> Iterator[None]:
        """Yields while it waits for a reply. Afterwards, `pipelines` has only those that it has sent."""
        for number, trips in enumerate(pipelines):
            if number and is_over():
                del pipelines[number:]
                return
            if self.row.reconnect:
                with contextlib.closing(self.server.connect()) as single:
                    for trip in trips:
                        single.exchange(trip[: -len(PING)])
                self.last_reply = time.monotonic()
                continue
            for trip in trips:
                connection.head = b""
                connection.socket.sendall(trip)
                yield
                while self.row.follow and (cursor := connection.head.split(b"\r\n", 3)[2]) != b"0":
                    connection.head = b""
                    connection.socket.sendall(trip.replace(b"$1\r\n0\r\n", b"$%d\r\n%s\r\n" % (len(cursor), cursor), 1))
                    yield

    def poll(self, timeout: float) -> tuple[int, int]:
        """Handles the sockets that are ready, and returns their number and that of the clients that have finished."""
        events, finished = self.selector.select(timeout), 0
        for key, _ in events:
            connection, task = key.data
            answered = connection.receive()
            if isinstance(task, bytes):
                if self.row.repeat and connection.tail.endswith(b"\r\n"):
                    connection.socket.sendall(task)
            elif answered and next(task, True):
                finished += 1
        if events:
            self.last_reply = time.monotonic()
        return len(events), finished

    def drain(self) -> None:
        deadline = time.monotonic() + 20
        while self.row.listeners and self.poll(0.15)[0] and time.monotonic() < deadline:
            pass

    def measure(self, work: list[list[list[bytes]]], seconds: float) -> Result:
        row, server = self.row, self.server
        try:
            for number in range(row.listeners):
                self.listener(number)
            clients = [self.open() for _ in work]
            for number, connection in enumerate(clients):
                connection.exchange(self.fields.expand(row.greeting, number, number)[0])
            if not row.repeat:
                self.drain()
            server.settle(1.0 if row.listeners else 10.0)
            received = sum(connection.received for connection in self.connections)
            cpu, start, running = server.cpu(), time.monotonic(), 0

            def is_over() -> bool:
                return server.cpu() > cpu + seconds or time.monotonic() > start + 20 * seconds

            for connection, pipelines in zip(clients, work, strict=True):
                task = self.client(connection, pipelines, is_over)
                self.selector.register(connection.socket, selectors.EVENT_READ, (connection, task))
                running += not next(task, True)
            while running:
                running -= self.poll(1.0)[1]
                if time.monotonic() > start + TIMEOUT:
                    raise Failure("no reply")
            end = time.monotonic() + row.linger
            while time.monotonic() < end:
                self.poll(0.05)
            if not row.linger:
                self.drain()
            while row.until_empty and clients[0].call("DBSIZE") != b"0":
                time.sleep(0.05)
                self.last_reply = time.monotonic()
                if self.last_reply > start + TIMEOUT:
                    raise Failure("the keys did not expire")
            wall = max(self.last_reply, end if row.linger else 0) - start
            server.settle(0.3 if row.listeners else 10.0)
            requests = sum(map(len, work)) * row.depth
            received = sum(connection.received for connection in self.connections) - received
            return Result((server.cpu() - cpu) / requests * 1e6, wall / requests * 1e6, received)
        finally:
            self.selector.close()
            for connection in self.connections:
                connection.close()


def compare(row: Row, data: Data, size: int, skink: Server, valkey: Server) -> tuple[Result, Result]:
    fields = Fields(size, data.keys(size), lambda key: valkey.call("DUMP", key))
    fields.random = random.Random(row.name).random
    work = prepare(row, fields)
    ours = Run(skink, row, fields).measure(work, SECONDS * len(skink.processes))
    return ours, Run(valkey, row, fields).measure(work, TIMEOUT)
