"""How each kind of server is started, and what it needs during a count. Both sync every write."""

import mmap
import re
import socket
import time
from pathlib import Path

from callgrind import Process, run

# How often the waiting threads of Skink look at the virtual clock, in real time. A look costs about 30 instructions.
POLL_MS = 100


class Skink:
    name = "skink"

    def __init__(self, binary, folder):
        self._binary = binary
        self._library = folder / "virtual_clock.so"
        source = Path(__file__).with_name("virtual_clock.c")
        run("cc", "-O2", "-shared", "-fPIC", f"-DPOLL_MS={POLL_MS}", source, "-o", self._library, "-ldl")
        self._clock_file = folder / "virtual_clock"
        self._clock_file.write_bytes(bytes(8))
        with open(self._clock_file, "r+b") as file:
            self._clock_ns = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")

    def start(self, folder, counts_startup=False):
        # The clock must not go back at a restart.
        self._clock_ns[0] = max(self._clock_ns[0], int(time.time()) * 10**9)
        command = [self._binary, "serve", "--data", "data", "--listen", "127.0.0.1:0"]
        command += ["--segments", "2", "--workers", "1", "--io-threads", "1", "--checkpoint-log-mb", "65536"]
        environment = {"LD_PRELOAD": self._library, "VIRTUAL_CLOCK_FILE": self._clock_file}
        return Process(command, environment, folder, counts_startup)

    def checkpoints(self, folder):
        return sorted(path.name for path in (folder / "data" / "checkpoints").iterdir())

    def port_when_ready(self, log):
        ready = re.search(r"ready on 127\.0\.0\.1:(\d+) ", log)
        return ready and int(ready[1])

    def advance_clock(self, milliseconds):
        """Returns when the timers that became due have woken their threads."""
        self._clock_ns[0] += milliseconds * 10**6
        time.sleep(1.1 * POLL_MS / 1000)

    def checkpoint(self, client):
        client.call("SAVE")


class Valkey:
    """Runs on the real clock, with its timers turned down. It never rewrites its log."""

    name = "valkey"

    def __init__(self, binary):
        self._binary = binary
        self._port = None

    def start(self, folder):
        with socket.create_server(("127.0.0.1", 0)) as unused:
            self._port = unused.getsockname()[1]
        command = [self._binary, "--port", str(self._port), "--bind", "127.0.0.1", "--save", "", "--hz", "1"]
        command += ["--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0"]
        command += ["--slowlog-log-slower-than", "10000000"]
        return Process(command, {}, folder)

    def port_when_ready(self, log):
        return "Ready to accept connections" in log and self._port

    def advance_clock(self, milliseconds):
        pass

    def checkpoint(self, client):
        pass
