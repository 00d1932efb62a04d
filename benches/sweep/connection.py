"""A client that reads replies without parsing them."""

import re
import socket
import ssl

from templates import encode

TIMEOUT = 120.0
PING, PONG = b"*1\r\n$4\r\nPING\r\n", b"+PONG\r\n"
ERROR = re.compile(rb"\n-[A-Z][^\r]*")


class Failure(Exception):
    """A server has answered with an error, or not at all."""


class Connection:
    """A connection that knows the end of its replies by a PING after the requests, and so need not parse them."""

    def __init__(self, port: int, tls: ssl.SSLContext | None = None) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname="localhost")
        self.head, self.tail, self.received = b"", b"\n", 0

    def receive(self) -> bool:
        """Reads once, and returns whether the PING has been answered."""
        chunk = self.socket.recv(1 << 18)
        if not chunk:
            raise Failure("the server has closed the connection")
        self.head, self.received = self.head or chunk, self.received + len(chunk)
        chunk = self.tail + chunk
        if error := ERROR.search(chunk):
            raise Failure(error[0][2:200].decode(errors="replace"))
        self.tail = chunk[1 - len(PONG) :]
        return PONG in chunk

    def exchange(self, requests: bytes) -> None:
        self.socket.sendall(requests + PING)
        while not self.receive():
            pass

    def call(self, *words: str) -> bytes:
        """Sends a command whose reply is a number or a string."""
        self.socket.sendall(encode([word.encode() for word in words]))
        with self.socket.makefile("rb") as replies:
            line = replies.readline()
            if line[:1] not in (b"+", b":", b"$"):
                raise Failure(f"{words[0]}: {line!r}")
            return replies.read(int(line[1:]) + 2)[:-2] if line[:1] == b"$" and line[1:2] != b"-" else line[1:-2]

    def close(self) -> None:
        self.socket.close()
