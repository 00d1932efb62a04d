"""Runs a server under Callgrind, and reads the profiles that it writes."""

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
# Valgrind counts each byte of a `rep` instruction, so the C library must not copy or fill with them.
GLIBC_TUNABLES = "glibc.cpu.x86_rep_stosb_threshold=0x40000000:glibc.cpu.x86_rep_movsb_threshold=0x40000000"
# The simulated caches, as bytes, ways and bytes per line. The last level has the size of a usual second level.
# The instruction cache is small and fully associative, so that it counts how much code a request runs through. With the
# usual 32 KiB and 8 ways, the linker's order of functions changes the count by a quarter.
CACHES = ["--cache-sim=yes", "--I1=4096,64,64", "--D1=32768,8,64", "--LL=1048576,16,64"]
# What is counted, and the events of Callgrind that add up to it.
EVENTS = {
    "instructions": ["Ir"],
    "atomics": ["Ge"],
    "code_misses": ["I1mr"],
    "cache_misses": ["ILmr", "DLmr", "DLmw"],
    "system_calls": ["sysCount"],
}
# The system calls of these functions only wait, or wake a thread. Their number depends on the speed of the machine.
WAITS = re.compile(r"^syscall$|epoll_p?wait|nanosleep|sched_yield|futex")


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

    def totals(self, excluded=None):
        """Returns the count of each of `EVENTS`, without the functions whose names contain `excluded`."""
        return {
            event: sum(cost for function, cost in costs.items() if not excluded or excluded not in function)
            for event, costs in self.by_function().items()
        }

    def by_function(self):
        """Returns the count of each of `EVENTS` in each function, without that of its callees."""
        names = re.search(r"^events: (.*)", self.text, re.MULTILINE)[1].split()
        columns = [(event, names.index(part) + 1) for event, parts in EVENTS.items() for part in parts]
        counts = {event: Counter() for event in EVENTS}
        function = None
        lines = iter(self.text.splitlines())
        for line in lines:
            if line.startswith("fn="):
                function = line.removeprefix("fn=")
            elif line.startswith("calls="):
                next(lines)  # The cost of the callee.
            elif line[:1].isdigit():
                # A line number and the costs, without trailing zeros.
                costs = line.split()
                for event, column in columns:
                    if column < len(costs):
                        counts[event][function] += int(costs[column])
        counts["system_calls"] = Counter({it: n for it, n in counts["system_calls"].items() if not WAITS.search(it)})
        return counts


class Process:
    """A process under Callgrind, which keeps its files in `folder`. Leaving the `with` block kills it."""

    def __init__(self, command, environment, folder, counts_startup=False):
        self._folder = folder
        self._vgdb_prefix = f"--vgdb-prefix={folder / 'vgdb'}"
        options = ["--tool=callgrind", "--collect-bus=yes", "--collect-systime=yes", *CACHES, self._vgdb_prefix]
        options += [f"--instr-atstart={'yes' if counts_startup else 'no'}"]
        options += ["--callgrind-out-file=profile", "--compress-strings=no", "--compress-pos=no", "--separate-recs=1"]
        # Inherit nothing else: Skink, Valgrind and the C library all read settings from the environment.
        environment = {"PATH": os.environ["PATH"], "GLIBC_TUNABLES": GLIBC_TUNABLES, **environment}
        with open(folder / "log", "wb") as log:
            self._child = subprocess.Popen(
                # Also end the server if this program is killed.
                ["setpriv", "--pdeathsig", "KILL", "valgrind", *options, *command],
                cwd=folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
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
