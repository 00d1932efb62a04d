"""Counts the instructions and atomic operations per request of a Skink binary, and compares them with limits.toml.

Exits with status 1 if a count exceeds its limit, and with 2 if it cannot count. Needs Valgrind and a C compiler.
"""

import argparse
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import limits
from callgrind import MeasurementError
from measure import measure
from servers import Skink, Valkey
from workloads import WORKLOADS

TOP_FUNCTIONS = 20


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
    skink = Skink(arguments.skink, folder)

    def count_one(server, name):
        count = measure(server, name)
        if arguments.profiles:
            arguments.profiles.mkdir(parents=True, exist_ok=True)
            (arguments.profiles / f"{server.name}.{name}").write_text(count.profile.text)
        return count

    header = f"{'Workload':10}{'Instructions':>14}{'Limit':>11}{'Atomics':>10}{'Limit':>9}"
    print(header + (f"{'Valkey':>11}{'Ratio':>7}" if arguments.valkey else ""), flush=True)
    excesses = []
    for name in arguments.workloads or WORKLOADS:
        count, limit = count_one(skink, name), limit_of[name]
        row = f"{name:10}{count.instructions:14,.0f}{limit.instructions:11,}{count.atomics:10,.1f}{limit.atomics:9,}"
        if arguments.valkey and not WORKLOADS[name].is_replayed:
            valkey = count_one(Valkey(arguments.valkey), name)
            row += f"{valkey.instructions:11,.0f}{count.instructions / valkey.instructions:7.2f}"
        for event in ("instructions", "atomics"):
            if getattr(count, event) > getattr(limit, event):
                excesses.append((name, count, event))
                row += f"  too many {event}"
        print(row, flush=True)
    return excesses


def print_report(arguments, folder):
    """Prints the counts in the form that `skink-bench report` reads."""
    servers = [Skink(arguments.skink, folder)] + ([Valkey(arguments.valkey)] if arguments.valkey else [])
    for name in arguments.workloads or [name for name, workload in WORKLOADS.items() if not workload.is_replayed]:
        for server in servers:
            print(server.name, name, round(measure(server, name).instructions), flush=True)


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
