"""Sends every family of commands to Skink and to Valkey, and compares their CPU time and wall time per request.

Exits with status 1 if a row fails, which any error reply makes it do. The rows for TLS need `openssl`.
"""

import argparse
import itertools
import os
import resource
import sys

import report
from connection import Failure
from measure import Result, compare
from rows import TABLE
from servers import Setup, program, running

SIZES = {"small": 100_000, "large": 1_000_000}
WORST_ROWS = 10

Runs = list[tuple[Result, Result]]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 benches/sweep", description=__doc__)
    add = parser.add_argument
    add("only", nargs="*", metavar="NAME", help="the rows whose names contain one of these (default: all)")
    add("--skink", type=program, default="target/release/skink", metavar="PROGRAM", help="default: %(default)s")
    add("--valkey", type=program, default="valkey-server", metavar="PROGRAM", help="default: %(default)s")
    add("--size", choices=SIZES, default="small", help="default: %(default)s")
    add("--replicas", type=int, choices=(1, 3), default=1, help="default: %(default)s")
    add("--rounds", type=int, choices=range(1, 10), default=1, metavar="N", help="repeat on new servers, for medians")
    add("--save", action="store_true", help=f"keep the results, and generate docs/{report.PAGE.name}")
    arguments = parser.parse_args()
    if arguments.save and arguments.only:
        parser.error("--save needs all rows")
    return arguments


def figures(runs: Runs) -> tuple[float, float, float]:
    """Returns the medians of Skink's CPU time, and of its CPU time and wall time over Valkey's."""
    columns = zip(*((ours.cpu, ours.cpu / theirs.cpu, ours.wall / theirs.wall) for ours, theirs in runs), strict=True)
    cpu, cpu_ratio, wall_ratio = (round(sorted(column)[len(column) // 2], 2) for column in columns)
    return cpu, cpu_ratio, wall_ratio


def line(name: str, runs: Runs) -> str:
    (cpu, cpu_ratio, wall_ratio), (ours, theirs) = figures(runs), runs[-1]
    are_unequal = abs(ours.received - theirs.received) > theirs.received / 4
    note = f"  replies of {ours.received} and {theirs.received} bytes" if are_unequal else ""
    return f"{name:48}{cpu:14,.1f}{cpu_ratio:12.2f}{wall_ratio:12.2f}{note}"


def main() -> int:
    arguments = parse_arguments()
    setup = Setup(arguments.skink, arguments.valkey, SIZES[arguments.size], arguments.replicas)
    recorded = report.facts(arguments.valkey) | {"Rounds": str(arguments.rounds)} if arguments.save else {}
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    results: dict[str, Runs] = {}
    failures = 0
    print(f"{'Request':48}{'Skink CPU, µs':>14}{'CPU ratio':>12}{'Wall ratio':>12}")
    for _, (data, rows) in itertools.product(range(arguments.rounds), TABLE):
        if chosen := [row for row in rows if any(part in row.name for part in arguments.only or [""])]:
            with running(setup, data) as pair:
                for row in chosen:
                    try:
                        run = compare(row, data, setup.size, *pair)
                    except (Failure, OSError) as error:
                        failures += 1
                        print(f"{row.name:48}FAILED: {error}", flush=True)
                    else:
                        results.setdefault(row.name, []).append(run)
                        print(line(row.name, [run]), flush=True)
    if not results:
        sys.exit("error: no row has a result")
    sweep = report.Sweep(recorded, {name: figures(runs) for name, runs in results.items()})
    print(f"\nThe worst of {len(results)} rows, at a load average of {os.getloadavg()[1]:.1f}:")
    for name in sorted(results, key=lambda name: -sweep.rows[name][1])[:WORST_ROWS]:
        print(line(name, results[name]))
    print(f"Geometric means over Valkey: CPU {sweep.mean(1):.2f}, wall {sweep.mean(2):.2f}; {failures} rows failed")
    if arguments.save and not failures:
        report.save(f"{arguments.size}-{arguments.replicas}", sweep)
        report.PAGE.write_text(report.render())
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
