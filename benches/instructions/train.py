"""Usage: train.py BINARY FOLDER

Runs the workloads on an instrumented Skink binary, alone and as a cluster of three. The servers write their profiles to
FOLDER when they stop. shell/packaging/build-binary optimizes the released binary with those.
"""

import os
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing

from resp import Client, ReplyError
from workloads import CONNECTIONS, WORKLOADS

TIMEOUT_SECONDS = 120
# A job counts as one request, so this many runs give scripts about as much weight as all other commands.
JOB_RUNS = 12


def free_ports(count):
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [listener.getsockname()[1] for listener in listeners]


def connect(port):
    """Returns a client, once the server accepts writes."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            client = Client(port, on_silence=lambda _: None)
            client.call("SET", "ready", 1)
            return client
        except (OSError, ReplyError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def run_workload(workload, clients):
    if not workload.reads_from:
        clients[0].call("FLUSHALL")
    for step in workload.prepare(clients[0]).steps:
        for client, requests in zip(clients, step):
            client.send(requests)
        for client, requests in zip(clients, step):
            for _ in requests:
                client.receive()


def stop(server):
    server.terminate()
    server.wait(TIMEOUT_SECONDS)


def train(binary, profiles, replicas):
    ports = free_ports(2 * replicas)
    ports, peers = ports[:replicas], [f"127.0.0.1:{port}" for port in ports[replicas:]]
    cluster = ",".join(f"{number}={peer}" for number, peer in enumerate(peers, 1))
    environment = {"PATH": os.environ["PATH"], "LLVM_PROFILE_FILE": f"{profiles}/%p.profraw"}
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="skink-training."))
        for number, (port, peer) in enumerate(zip(ports, peers), 1):
            command = [binary, "serve", "--data", f"{folder}/{number}", "--listen", f"127.0.0.1:{port}"]
            if replicas > 1:
                command += ["--replica", str(number), "--peer-listen", peer, "--cluster", cluster]
            stack.callback(stop, subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL))
        clients = [stack.enter_context(closing(connect(ports[it % replicas]))) for it in range(CONNECTIONS)]
        for name, workload in WORKLOADS.items():
            for _ in range(JOB_RUNS if name == "job" else 1):
                run_workload(workload, clients)
                # The next run reaches another replica first.
                clients.append(clients.pop(0))
            clients[0].call("SAVE")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    for replicas in (1, 3):
        train(*sys.argv[1:], replicas)
