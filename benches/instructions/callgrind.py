"""Runs a server under Callgrind, and reads the profiles that it writes."""

import ctypes
import os
import re
import signal
import subprocess
import time
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

# Only a hang should reach this, however busy the machine is.
TIMEOUT_SECONDS = 300
PR_SET_PDEATHSIG = 1
# Valgrind counts each byte of a `rep` instruction, so the C library must not copy or fill with them.
GLIBC_TUNABLES = "glibc.cpu.x86_rep_stosb_threshold=0x40000000:glibc.cpu.x86_rep_movsb_threshold=0x40000000"


class MeasurementError(Exception):
    """There is no count, because the server or a tool failed."""


def run(*command):
    """Runs a tool and returns its output."""
    try:
        result = subprocess.run(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT_SECONDS
        )
    except FileNotFoundError:
        raise MeasurementError(f"{command[0]} is not installed") from None
    except subprocess.TimeoutExpired as error:
        raise MeasurementError(str(error)) from None
    if result.returncode != 0:
        raise MeasurementError(f"{command[0]} exited with status {result.returncode}:\n{result.stdout}")
    return result.stdout


def thread_state(task):
    """Returns whether the thread with this folder in /proc waits for an event, and its context switches.

    A thread that waits for a core or the disk, or pauses in `nanosleep`, will continue its work without an event.
    """
    status, channel = (task / "status").read_text(), task / "wchan"
    is_waiting = "State:\tS" in status and not (channel.exists() and "nanosleep" in channel.read_text())
    return is_waiting, re.findall(r"ctxt_switches:\s+(\d+)", status)


@dataclass(frozen=True)
class Profile:
    """What all threads of a process executed in user space during one interval."""

    text: str

    def totals(self):
        """Returns the instructions and the atomic operations."""
        instructions, atomics = re.search(r"^totals: (\d+) ?(\d*)", self.text, re.MULTILINE).groups()
        return int(instructions), int(atomics or 0)

    def by_function(self):
        """Returns the instructions and the atomic operations of each function, without those of its callees."""
        instructions, atomics = Counter(), Counter()
        function = None
        lines = iter(self.text.splitlines())
        for line in lines:
            if line.startswith("fn="):
                function = line.removeprefix("fn=")
            elif line.startswith("calls="):
                next(lines)  # The cost of the callee.
            elif line[:1].isdigit():
                # A line number and the two costs, without trailing zeros.
                costs = [*line.split()[1:], 0, 0]
                instructions[function] += int(costs[0])
                atomics[function] += int(costs[1])
        return {"instructions": instructions, "atomics": atomics}


class Process:
    """A process under Callgrind, which keeps its files in `folder`. Leaving the `with` block kills it."""

    def __init__(self, command, environment, folder, counts_startup=False):
        self._folder = folder
        self._vgdb_prefix = f"--vgdb-prefix={folder / 'vgdb'}"
        options = ["--tool=callgrind", "--collect-bus=yes", self._vgdb_prefix]
        options += [f"--instr-atstart={'yes' if counts_startup else 'no'}"]
        options += ["--callgrind-out-file=profile", "--compress-strings=no", "--compress-pos=no", "--separate-recs=1"]
        # Inherit nothing else: Skink, Valgrind and the C library all read settings from the environment.
        environment = {"PATH": os.environ["PATH"], "GLIBC_TUNABLES": GLIBC_TUNABLES, **environment}
        with open(folder / "log", "wb") as log:
            self._child = subprocess.Popen(
                ["valgrind", *options, *command],
                cwd=folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Also end the server if this program is killed.
                preexec_fn=lambda: ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL),
            )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._child.kill()
        self._child.wait(TIMEOUT_SECONDS)

    def log(self):
        return (self._folder / "log").read_text(errors="replace")

    def wait_until(self, description, condition, interval_seconds=0.1):
        """Polls `condition`, and returns its first true result."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not (result := condition()):
            if self._child.poll() is not None:
                raise MeasurementError(f"the server exited with status {self._child.returncode}")
            if time.monotonic() > deadline:
                raise MeasurementError(f"waited {TIMEOUT_SECONDS} s for {description}")
            time.sleep(interval_seconds)
        return result

    def is_idle(self):
        """Returns whether all threads wait for an event at once."""
        threads = self._thread_states()
        # Between two equal readings, no thread has run and woken another one.
        return threads and all(is_waiting for is_waiting, _ in threads) and threads == self._thread_states()

    def wait_until_idle(self):
        self.wait_until("the server to become idle", self.is_idle, 0.005)

    def _thread_states(self):
        """Returns `thread_state` for each thread, or None if a thread has just ended."""
        try:
            return [thread_state(task) for task in Path(f"/proc/{self._child.pid}/task").iterdir()]
        except (FileNotFoundError, ProcessLookupError):
            return None

    @contextmanager
    def stopped(self):
        """Keeps all threads stopped during the `with` block."""
        self._child.send_signal(signal.SIGSTOP)
        flags = os.WSTOPPED | os.WEXITED | os.WNOHANG | os.WNOWAIT
        self.wait_until("the server to stop", lambda: os.waitid(os.P_PID, self._child.pid, flags), 0.001)
        yield
        self._child.send_signal(signal.SIGCONT)

    def start_counting(self):
        self._control("instrumentation", "on")

    def take_profile(self):
        """Returns the profile since `start_counting`, or since the start if that is counted. Call it only once."""
        self._control("dump")
        return Profile((self._folder / "profile.1").read_text(errors="replace"))

    def _control(self, *command):
        run("vgdb", self._vgdb_prefix, f"--pid={self._child.pid}", *command)
