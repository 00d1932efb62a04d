"""Counts one workload on a new server. benches/README.md explains the method."""

import shutil
import tempfile
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from callgrind import MeasurementError, Profile
from resp import Client, ReplyError
from workloads import CONNECTIONS, WORKLOADS

MEMORY_FILE_SYSTEM = Path("/dev/shm")
MIN_FREE_BYTES = 1 << 30
# The virtual time that a server gets for the work that it defers at startup, and the steps in which that passes.
STARTUP_MS = 1000
STARTUP_STEP_MS = 100
# The virtual time that passes whenever a server owes a reply and has nothing to do but wait for a timer.
TIMER_STEP_MS = 10


@dataclass(frozen=True)
class Count:
    """The cost per request of a workload."""

    # For each of the counted events.
    costs: dict[str, float]
    requests: int
    profile: Profile


def data_location():
    """Returns a folder in memory, or None. The speed of a disk would decide how many requests share a sync."""
    has_room = MEMORY_FILE_SYSTEM.is_dir() and shutil.disk_usage(MEMORY_FILE_SYSTEM).free >= MIN_FREE_BYTES
    return MEMORY_FILE_SYSTEM if has_room else None


def wait_for_startup(server, process):
    """Returns the port of the server."""

    def pass_time():
        process.wait_until_idle()
        server.advance_clock(STARTUP_STEP_MS)

    def port():
        pass_time()
        return server.port_when_ready(process.log())

    port = process.wait_until("the server to start", port)
    for _ in range(STARTUP_MS // STARTUP_STEP_MS):
        pass_time()
    return port


def connect(server, process, port):
    def on_silence(has_input):
        # In this order, because the server may reply and then become idle.
        if process.is_idle() and not has_input():
            server.advance_clock(TIMER_STEP_MS)

    return Client(port, on_silence)


def send(plan, process, clients):
    """Sends each step to a stopped server, so that its batches do not depend on the speed of the clients."""
    for step in plan.steps:
        process.wait_until_idle()
        with process.stopped():
            for client, requests in zip(clients, step):
                client.send(requests)
        for client, requests in zip(clients, step):
            for _ in requests:
                client.receive()


def check_outcome(plan, client):
    if not plan.is_outcome_correct(client):
        raise MeasurementError("the server does not have the data that the workload wrote")


def count(workload, server, process, clients):
    client = clients[0]
    for each in clients:
        each.call("PING")
    # The first write and the first checkpoint set up what later ones reuse.
    client.call("SET", "ready", 1)
    server.checkpoint(client)
    client.call("FLUSHALL")
    server.checkpoint(client)
    if workload.reads_from:
        send(WORKLOADS[workload.reads_from].prepare(client), process, clients)
        server.checkpoint(client)
    plan = workload.prepare(client)

    process.wait_until_idle()
    process.start_counting()
    send(plan, process, clients)
    if workload.writes:
        # Otherwise a server could lower its count by deferring work.
        process.wait_until_idle()
        server.checkpoint(client)
    process.wait_until_idle()
    profile = process.take_profile()

    check_outcome(plan, client)
    return Count({event: total / plan.requests for event, total in profile.totals().items()}, plan.requests, profile)


@contextmanager
def running(server, name, folder, connections, **options):
    """Starts a server, and yields its process and its clients. Leaving the `with` block kills it."""
    with ExitStack() as stack:
        process = stack.enter_context(server.start(folder, **options))
        try:
            port = wait_for_startup(server, process)
            yield process, [stack.enter_context(closing(connect(server, process, port))) for _ in range(connections)]
        except (MeasurementError, OSError, ReplyError) as error:
            raise MeasurementError(f"{name} on {server.name}: {error}\nThe server's log:\n{process.log()}") from None


def profile_of_startup(server, process, client):
    """Returns the profile of a start, up to a checkpoint of all that it has replayed."""
    client.call("SET", "ready", 1)
    server.checkpoint(client)
    process.wait_until_idle()
    return process.take_profile()


def count_replay(workload, server, name, folder):
    """Counts a start after a crash, less a start that has nothing to replay."""
    with running(server, name, folder, 1) as (process, clients):
        plan = workload.prepare(clients[0])
        server.checkpoint(clients[0])
    with running(server, name, folder, 1, counts_startup=True) as (process, clients):
        without_replay = profile_of_startup(server, process, clients[0])
        checkpoints = server.checkpoints(folder)
        send(plan, process, clients)
        if server.checkpoints(folder) != checkpoints:
            raise MeasurementError("the server has taken a checkpoint, so it would not replay all requests")
    with running(server, name, folder, 1, counts_startup=True) as (process, clients):
        profile = profile_of_startup(server, process, clients[0])
        check_outcome(plan, clients[0])
    # At startup, threads of sled spin on a lock for as long as the scheduler lets them.
    totals, fixed = (it.totals(excluded="sled::lazy::") for it in (profile, without_replay))
    return Count({event: (totals[event] - fixed[event]) / plan.requests for event in totals}, plan.requests, profile)


def measure(server, name):
    workload = WORKLOADS[name]
    with tempfile.TemporaryDirectory(prefix="skink-instructions.", dir=data_location()) as folder:
        if workload.is_replayed:
            return count_replay(workload, server, name, Path(folder))
        with running(server, name, Path(folder), CONNECTIONS) as (process, clients):
            return count(workload, server, process, clients)
