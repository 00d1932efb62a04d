"""Keeps the results of full sweeps, and generates their page in the docs."""

import json
import os
import re
import statistics
import subprocess
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from rows import TABLE

FOLDER = Path(__file__).parent
PAGE = FOLDER.parent.parent / "docs" / "command-costs.md"
COLUMNS = {
    "small-1": "Small, one server",
    "large-1": "Large, one server",
    "small-3": "Small, three replicas",
    "large-3": "Large, three replicas",
}


@dataclass(frozen=True)
class Sweep:
    """The results at one size and with one number of replicas."""

    facts: dict[str, str]
    # For each row: Skink's CPU time per request in microseconds, and its CPU time and wall time over Valkey's.
    rows: dict[str, tuple[float, float, float]]

    def mean(self, index: int) -> float:
        return statistics.geometric_mean(figures[index] for figures in self.rows.values())


def output(*command: str | Path) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


def facts(valkey: Path) -> dict[str, str]:
    version = re.search(r"v=(\S+)", output(valkey, "--version"))
    return {
        "Commit": f"`{output('git', 'rev-parse', '--short=8', 'HEAD')}`",
        "Cores": str(os.cpu_count()),
        "Date": time.strftime("%F"),
        "Valkey": version[1] if version else "",
    }


def path_of(column: str) -> Path:
    return FOLDER / "results" / f"{column}.json"


def save(column: str, sweep: Sweep) -> None:
    path_of(column).parent.mkdir(exist_ok=True)
    # One line for each row keeps the differences between two runs readable.
    path_of(column).write_text(json.dumps(asdict(sweep)).replace("], ", "],\n") + "\n")


def table(header: list[str], rows: list[list[str]]) -> str:
    lines = [header, ["---"] + ["---:"] * (len(header) - 1), *rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def render() -> str:
    """Returns the page, with a column for each sweep that has results."""
    sweeps = {
        title: Sweep(**json.loads(path_of(it).read_text())) for it, title in COLUMNS.items() if path_of(it).exists()
    }
    first = next(iter(sweeps.values()))
    summary = [
        ["CPU time over Valkey's, geometric mean", *(f"{it.mean(1):.2f}" for it in sweeps.values())],
        ["Wall time over Valkey's, geometric mean", *(f"{it.mean(2):.2f}" for it in sweeps.values())],
        *([fact, *(it.facts[fact] for it in sweeps.values())] for fact in ("Rounds", "Commit", "Date")),
    ]
    rows = [
        [name, f"{first.rows[name][0]:,.1f}", *(f"{it.rows[name][1]:.1f}" for it in sweeps.values())]
        for name in (row.name for _, rows in TABLE for row in rows)
    ]
    return (
        (FOLDER / "page.md.in")
        .read_text()
        .format(
            **first.facts,
            summary=table(["", *sweeps], summary),
            rows=table(["Request", "Skink's CPU time, µs", *sweeps], rows),
        )
    )
