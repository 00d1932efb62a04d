"""Counts what each request costs a Skink binary, and compares that with limits.toml: instructions, atomic operations,
simulated misses of the instruction cache and of a second level of 1 MiB, and system calls.

Exits with status 1 if a count exceeds its limit, and with 2 if it cannot count. Needs Valgrind and a C compiler.
"""

import argparse
import math
import shutil
import signal
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import limits
from callgrind import EVENTS, MeasurementError
from measure import measure
from servers import Skink, Valkey
from workloads import WORKLOADS

TOP_FUNCTIONS = 20
PARALLEL_SERVERS = 3


def workload_name(text):
    for name in WORKLOADS:
        if name.lower() == text.lower():
            return name
    raise argparse.ArgumentTypeError(f"there is no workload '{text}'; choose from {', '.join(WORKLOADS)}")


def program(text):
    if path := shutil.which(text):
        return Path(path).absolute()
    raise argparse.ArgumentTypeError(f"there is no program '{text}'")


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python3 benches/instructions", description=__doc__)
    add = parser.add_argument
    add("workloads", nargs="*", type=workload_name, metavar="WORKLOAD", help=f"{', '.join(WORKLOADS)} (default: all)")
    add("--skink", type=program, default="target/release/skink", metavar="PROGRAM", help="default: %(default)s")
    add("--valkey", type=program, metavar="PROGRAM", help="also count this valkey-server")
    add("--profiles", type=Path, metavar="FOLDER", help="keep a profile of each workload, for callgrind_annotate")
    add("--report", action="store_true", help="print lines of server, workload and instructions, and check no limits")
    return parser.parse_args()


def print_top_functions(name, count, event):
    print(f"\nThe functions with the most {event} per request of {name}, without their callees:")
    for function, total in count.profile.by_function()[event].most_common(TOP_FUNCTIONS):
        if total:
            print(f"{total / count.requests:12,.1f}  {function}")


def count_all(arguments, limit_of, folder):
    """Prints a row for each workload, and returns the counts that exceed their limits."""

    def count_one(name):
        # Each server has a clock of its own.
        (own_folder := folder / name).mkdir()
        servers = [Skink(arguments.skink, own_folder)]
        servers += [Valkey(arguments.valkey)] if arguments.valkey and not WORKLOADS[name].is_replayed else []
        counts = [measure(server, name) for server in servers]
        for server, count in zip(servers, counts) if arguments.profiles else []:
            arguments.profiles.mkdir(parents=True, exist_ok=True)
            (arguments.profiles / f"{server.name}.{name}").write_text(count.profile.text)
        return counts

    def cells(costs):
        return "".join(f"{costs[event]:14,.{0 if costs[event] >= 1000 else 3}f}" for event in EVENTS)

    print(f"{'Workload':12}" + "".join(f"{event:>14}" for event in EVENTS), flush=True)
    names, excesses = list(dict.fromkeys(arguments.workloads)) or list(WORKLOADS), []
    # The counts do not depend on the load, and a server spends part of its time waiting.
    pool = ThreadPoolExecutor(PARALLEL_SERVERS)
    try:
        # The last workloads take longest, so they start first.
        counting = {name: pool.submit(count_one, name) for name in reversed(names)}
        for name in names:
            count, *valkey = counting[name].result()
            over = [event for event in EVENTS if count.costs[event] > limit_of[name].get(event, math.inf)]
            excesses += [(name, count, event) for event in over]
            notes = "".join(f"  more {event} than {limit_of[name][event]:,}" for event in over)
            print(f"{name:12}{cells(count.costs)}{notes}", flush=True)
            for other in valkey:
                print(f"{'  Valkey':12}{cells(other.costs)}", flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
    return excesses


def print_report(arguments, folder):
    """Prints the counts in the form that `skink-bench report` reads."""
    servers = [Skink(arguments.skink, folder)] + ([Valkey(arguments.valkey)] if arguments.valkey else [])
    for name in arguments.workloads or [name for name, workload in WORKLOADS.items() if not workload.is_replayed]:
        for server in servers:
            print(server.name, name, round(measure(server, name).costs["instructions"]), flush=True)


def main():
    arguments = parse_arguments()
    # Exit through the `with` blocks, which end the server and remove its files.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    try:
        with tempfile.TemporaryDirectory(prefix="skink-instructions.") as folder:
            if arguments.report:
                print_report(arguments, Path(folder))
                return 0
            recorded_platform, limit_of = limits.load()
            is_enforced = limits.are_enforced(recorded_platform)
            excesses = count_all(arguments, limit_of, Path(folder))
    except MeasurementError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    if not excesses:
        return 0
    for excess in excesses:
        print_top_functions(*excess)
    names = " ".join(dict.fromkeys(name for name, _, _ in excesses))
    print(f"\nTo repeat these counts and keep their profiles: just instructions {names} --profiles target/profiles")
    print("Make the requests cheaper, or raise the limit in benches/instructions/limits.toml, with the reason.")
    return 1 if is_enforced else 0


if __name__ == "__main__":
    sys.exit(main())
