"""A proxy on loopback that delays traffic. Unlike netem, it needs no privileges."""

import contextlib
import queue
import socket
import threading
import time
from collections.abc import Callable, Iterator

# The most reads in flight in each direction, so that a slow receiver still holds back its sender.
WINDOW = 32


def spawn(work: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    return thread


def forward(source: socket.socket, target: socket.socket, delay: float) -> None:
    """Forwards one direction. Reading has its own thread, so that the delays of successive messages overlap."""
    in_flight: queue.Queue[tuple[float, bytes] | None] = queue.Queue(WINDOW)

    def read() -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 18):
                in_flight.put((time.monotonic() + delay, data))
        in_flight.put(None)

    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    spawn(read)
    for due, data in iter(in_flight.get, None):
        time.sleep(max(0.0, due - time.monotonic()))
        with contextlib.suppress(OSError):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def relay(near: socket.socket, port: int, delay: float) -> None:
    with near, socket.create_connection(("127.0.0.1", port)) as far:
        back = spawn(lambda: forward(far, near, delay))
        forward(near, far, delay)
        back.join()


@contextlib.contextmanager
def delayed(port: int, round_trip: float) -> Iterator[int]:
    """Yields a port that leads to `port` with a round trip of that many seconds."""
    if not round_trip:
        yield port
        return
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def accept() -> None:
            with contextlib.suppress(OSError):
                while True:
                    near = listener.accept()[0]
                    threading.Thread(target=relay, args=(near, port, round_trip / 2), daemon=True).start()

        spawn(accept)
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
