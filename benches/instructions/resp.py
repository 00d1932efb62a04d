"""A minimal RESP2 client."""

import select
import socket
import time

REPLY_TIMEOUT_SECONDS = 300
SILENCE_SECONDS = 0.05


class ReplyError(Exception):
    """The server answered with an error."""


def encode(*words):
    """Returns a request. Words other than bytes are sent as text."""
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


class Client:
    """A connection to a server on this machine.

    While a reply is late, it keeps calling `on_silence` with a function that tells whether input has arrived since.
    """

    def __init__(self, port, on_silence):
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=REPLY_TIMEOUT_SECONDS)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._on_silence = on_silence
        self._input = bytearray()

    def close(self):
        self._socket.close()

    def send(self, requests):
        self._socket.sendall(b"".join(requests))

    def receive(self):
        """Returns the next reply as bytes, an integer, a list or None."""
        while (end := self._input.find(b"\r\n")) < 0:
            self._read_more()
        line = self._take(end)
        kind, text = line[:1], line[1:]
        match kind:
            case b"-":
                raise ReplyError(f"the server replied: {text.decode(errors='replace')}")
            case b":":
                return int(text)
            case b"*":
                return [self.receive() for _ in range(int(text))]
            case b"$":
                return None if int(text) < 0 else self._take(int(text))
            case _:
                return text

    def call(self, *words):
        self.send([encode(*words)])
        return self.receive()

    def _take(self, length):
        """Returns the next `length` bytes, and skips the line end after them."""
        while len(self._input) < length + 2:
            self._read_more()
        taken = bytes(self._input[:length])
        del self._input[: length + 2]
        return taken

    def _has_input(self, timeout_seconds=0):
        return bool(select.select([self._socket], [], [], timeout_seconds)[0])

    def _read_more(self):
        deadline = time.monotonic() + REPLY_TIMEOUT_SECONDS
        while not self._has_input(SILENCE_SECONDS):
            if time.monotonic() > deadline:
                raise TimeoutError(f"the server sent no reply within {REPLY_TIMEOUT_SECONDS} s")
            self._on_silence(self._has_input)
        if not (received := self._socket.recv(1 << 16)):
            raise ConnectionError("the server closed the connection")
        self._input += received
