"""Times the subcommands and statements of Skink that read or write many keys, each beside its nearest peer.

Exits with status 1 if a row fails. Needs `sqlite3`, and `valkey-cli` and `valkey-check-rdb` beside `valkey-server`.
"""

import argparse
import contextlib
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parent.parent / "sweep"))

import page
from connection import Failure
from report import facts
from servers import Setup, program
from sites import Peers, Site
from tasks import TABLE, Task
from timing import Cost

# The round trip between a tool and three replicas, in milliseconds.
ROUND_TRIP_MS = 2.0


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 benches/tools", description=__doc__)
    add = parser.add_argument
    add("only", nargs="*", metavar="NAME", help="the rows whose names contain one of these (default: all)")
    add("--skink", type=program, default="target/release/skink", metavar="PROGRAM", help="default: %(default)s")
    add("--baseline", type=program, metavar="PROGRAM", help="another build of Skink, to run each row with too")
    add("--valkey", type=program, default="valkey-server", metavar="PROGRAM", help="default: %(default)s")
    add("--keys", type=int, default=100_000, metavar="N", help="a multiple of 1,000 (default: %(default)s)")
    add("--replicas", type=int, choices=(1, 3), default=1, help="default: %(default)s")
    add("--round-trip-ms", type=float, metavar="MS", help=f"default: 0, or {ROUND_TRIP_MS:g} with three replicas")
    add("--save", action="store_true", help=f"keep the results, and generate docs/{page.PAGE.name}")
    arguments = parser.parse_args()
    if arguments.keys < 1000 or arguments.keys % 1000:
        parser.error("--keys must be a positive multiple of 1,000")
    if arguments.save and (arguments.only or arguments.round_trip_ms is not None):
        parser.error("--save needs all rows, and the default round trip")
    if arguments.round_trip_ms is None:
        arguments.round_trip_ms = ROUND_TRIP_MS if arguments.replicas > 1 else 0.0
    return arguments


def run(task: Task, peers: Peers, site: Site, baseline: Site | None) -> page.Result:
    """Runs a row with each program, and prints a line for each."""
    ours = task.ours(site)

    def show(title: str, cost: Cost) -> Cost:
        ratios = "" if cost is ours else f"{ours.cpu / cost.cpu:12.2f}{ours.wall / cost.wall:12.2f}"
        print(f"{title:40}{cost.cpu:10.3f}{cost.wall:10.3f}{cost.memory:12.1f}{ratios}", flush=True)
        return cost

    show(task.name, ours)
    if baseline:
        show("  baseline", task.ours(baseline))
    peer_cpu = show(f"  {task.peer.name}", task.peer.run(peers)).cpu if task.peer else None
    return page.Result(ours.cpu, ours.wall, ours.memory, peer_cpu)


def main() -> int:
    arguments = parse_arguments()
    setup = Setup(arguments.skink, arguments.valkey, arguments.keys, arguments.replicas)
    recorded = facts(arguments.valkey) if arguments.save else {}
    results: dict[str, page.Result] = {}
    failures = 0
    print("A ratio is Skink's time over that in its line.")
    print(f"{'':40}{'CPU, s':>10}{'Wall, s':>10}{'Tool, MB':>12}{'CPU ratio':>12}{'Wall ratio':>12}")
    for data, tasks in TABLE:
        if chosen := [task for task in tasks if any(part in task.name for part in arguments.only or [""])]:
            with contextlib.ExitStack() as stack:
                peers = Peers(stack, setup, data, arguments.round_trip_ms / 1000)
                site = Site(peers, arguments.skink)
                baseline = Site(peers, arguments.baseline) if arguments.baseline else None
                for task in chosen:
                    try:
                        results[task.name] = run(task, peers, site, baseline)
                    except (Failure, OSError) as error:
                        failures += 1
                        print(f"{task.name:40}FAILED: {error}", flush=True)
    if not results:
        sys.exit("error: no row has a result")
    if arguments.save and not failures:
        page.save(page.Run(arguments.keys, arguments.replicas, recorded, results))
        page.PAGE.write_text(page.render())
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
