"""Keeps the results of full runs, and generates their page in the docs."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

from report import table
from tasks import TABLE

FOLDER = Path(__file__).parent
PAGE = FOLDER.parent.parent / "docs" / "tool-costs.md"


class Result(NamedTuple):
    """Skink's seconds and its tool's MB, and the peer's CPU time."""

    cpu: float
    wall: float
    memory: float
    peer_cpu: float | None


@dataclass(frozen=True)
class Run:
    """The results at one size and with one number of replicas."""

    keys: int
    replicas: int
    facts: dict[str, str]
    rows: dict[str, Result]

    def title(self) -> str:
        return f"{self.keys:,} keys, {'one server' if self.replicas == 1 else 'three replicas'}"


def save(run: Run) -> None:
    path = FOLDER / "results" / f"{run.keys}-{run.replicas}.json"
    path.parent.mkdir(exist_ok=True)
    rows = {name: [figure and round(figure, 4) for figure in result] for name, result in run.rows.items()}
    # One line for each row keeps the differences between two runs readable.
    path.write_text(json.dumps(asdict(run) | {"rows": rows}).replace("], ", "],\n") + "\n")


def load(path: Path) -> Run:
    saved = json.loads(path.read_text())
    return Run(**saved | {"rows": {name: Result(*figures) for name, figures in saved["rows"].items()}})


def tables(runs: list[Run]) -> str:
    rows = []
    for task in (task for _, tasks in TABLE for task in tasks):
        results = [run.rows[task.name] for run in runs]
        cpu, _, _, peer_cpu = results[0]
        peer = [task.peer.name, f"{cpu / peer_cpu:.1f}"] if task.peer and peer_cpu else ["", ""]
        memory = max(result.memory for result in results)
        rows.append([task.name, f"{cpu:.2f}", *peer, *(f"{result.wall:.2f}" for result in results), f"{memory:.0f}"])
    titles = [run.title() for run in runs]
    facts = [[fact, *(run.facts[fact] for run in runs)] for fact in runs[0].facts]
    return table(["Task", "CPU, s", "Peer", "Ratio", *titles, "MB"], rows) + "\n\n" + table(["", *titles], facts)


def render() -> str:
    """Returns the page, with a column for each run that has results."""
    runs = sorted(map(load, FOLDER.glob("results/*.json")), key=lambda run: (run.replicas, run.keys))
    return (FOLDER / "page.md.in").read_text().format(tables=tables(runs) if runs else "No results are saved.")
