"""Measures one run of a tool."""

import contextlib
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from connection import Failure
from servers import Server

# The seconds after which a tool is stopped.
LIMIT = 600.0


@dataclass(frozen=True)
class Cost:
    """Seconds of the tool and its servers together, and the peak of the tool's anonymous memory in MB."""

    cpu: float
    wall: float
    memory: float = 0.0

    def __add__(self, other: "Cost") -> "Cost":
        return Cost(self.cpu + other.cpu, self.wall + other.wall, max(self.memory, other.memory))


def memory(pid: int) -> float:
    with contextlib.suppress(OSError):
        if match := re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text()):
            return int(match[1]) * 1024 / 1e6
    return 0.0


def settled_cpu(servers: Sequence[Server]) -> float:
    """Waits for background work. The time includes the children that have ended, such as those that save for Valkey."""
    total = 0.0
    for server in servers:
        server.settle(30.0)
        for process in server.processes:
            words = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
            total += (int(words[13]) + int(words[14])) / os.sysconf("SC_CLK_TCK")
    return total + sum(server.cpu() for server in servers)


def timed(command: Sequence[object], *servers: Server, stdin: Path = Path(os.devnull)) -> Cost:
    """Runs a tool, which must succeed."""
    words = [str(word) for word in command]
    with stdin.open("rb") as source, tempfile.TemporaryFile() as output:
        before, start, peak = settled_cpu(servers), time.monotonic(), 0.0
        with subprocess.Popen(words, stdin=source, stdout=output, stderr=output) as process:
            while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:
                peak, elapsed = max(peak, memory(process.pid)), time.monotonic() - start
                if elapsed > LIMIT:
                    process.kill()
                time.sleep(min(0.05, 0.001 + elapsed / 50))
            wall, process.returncode = time.monotonic() - start, os.waitstatus_to_exitcode(ended[1])
        if process.returncode:
            output.seek(max(0, output.seek(0, os.SEEK_END) - 400))
            raise Failure(f"{' '.join(words[:2])} ended with {process.returncode}: {output.read()!r}")
    return Cost(settled_cpu(servers) - before + ended[2].ru_utime + ended[2].ru_stime, wall, peak)


def wait_for(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + LIMIT
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"{what} took too long")
        time.sleep(0.02)
