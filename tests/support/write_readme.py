"""Writes the README's comparison from the tables in `docs/reference/figures.md`.

    python -m tests.support.write_readme

It shows the loads in HEADLINES, and those in which Leveret is behind.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"
FIGURES = ROOT / "docs/reference/figures.md"
TABLE = re.compile(r"^\| Load \| Compared with \|.*?\n\n", re.MULTILINE | re.DOTALL)
HEADLINES = {
    "Messages per second: one node, one queue",
    "Messages per second: three nodes, one queue",
    "Messages per second: three nodes, 50 publishers, 10 consumers",
    "Tasks per second: threads",
    "Workflow steps per second: 100 steps per run, 20 at a time",
}
BEHIND_BELOW = 0.98
"""Loads with a fixed rate have ratios of 0.99 to 1.01, which say nothing."""


class Comparison(NamedTuple):
    load: str
    peer: str
    speed: float
    """Leveret's rate divided by the peer's, or the peer's time divided by Leveret's."""


def rows_of(figures: str, heading: str) -> list[list[str]]:
    """Return the cells of the widest table in a section, without its head."""
    section = figures.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    tables = re.findall(r"(?:^\|.*\n)+", section, re.MULTILINE)
    lines = max(tables, key=lambda table: table.partition("\n")[0].count("|")).splitlines()
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[2:]]


def number(cell: str) -> float:
    """Return the first number in a cell, which is the median in `p50 / p99`."""
    return float(re.search(r"[\d,.]+", cell)[0].replace(",", ""))


def compare_brokers(figures: str) -> Iterator[Comparison]:
    rows = rows_of(figures, "Messages a second")
    load = ""
    for (name, peer, *_), ratios in pairwise(rows):
        load = name or load
        if ratios[1] != "÷":
            continue
        against = "NATS JetStream, which doesn't sync" if peer == "NATS" else peer
        if "single requests" in load:
            yield Comparison(f"Requests per CPU second: {load}", against, 1 / number(ratios[4]))
        else:
            yield Comparison(f"Messages per second: {load}", against, number(ratios[3]))
        if "window 1, no headers" in load and peer == "RabbitMQ":
            yield Comparison(f"Speed of a delivery: {load}", against, 1 / number(ratios[7]))


def compare_tasks(figures: str) -> Iterator[Comparison]:
    rows = rows_of(figures, "Tasks")
    peer = next(row for row in rows if row[0].startswith("Celery on RabbitMQ"))
    for row in rows:
        if row[0].startswith("Leveret"):
            pool = row[0].partition(", ")[2]
            rate, time = number(row[1]) / number(peer[1]), number(row[4]) / number(peer[4])
            yield Comparison(f"Tasks per second: {pool}", "Celery on RabbitMQ", rate)
            yield Comparison(f"Speed of a single task: {pool}", "Celery on RabbitMQ", 1 / time)


def compare_workflows(figures: str) -> Iterator[Comparison]:
    for runs, steps, ours, _, theirs, _ in rows_of(figures, "Workflows"):
        load = f"{steps} step{'s' * (steps != '1')} per run, {runs} at a time"
        speed = number(ours) / number(theirs)
        yield Comparison(f"Workflow steps per second: {load}", "DBOS on PostgreSQL", speed)


def compare_streams(figures: str) -> Iterator[Comparison]:
    """Yield only the weakest load of each direction."""
    rows = rows_of(figures, "Stream protocol")
    for verb, column in (("published", 3), ("read", 5)):
        speed, (_, nodes, entries, *_) = min(
            (number(ours[column]) / number(theirs[column]), ours)
            for ours, theirs in zip(rows[::3], rows[2::3], strict=True)
        )
        load = f"{'one node' if nodes == '1' else 'three nodes'}, {entries}"
        yield Comparison(f"Stream messages {verb} per second: {load}", "RabbitMQ", speed)


def table(figures: str) -> str:
    comparisons = [
        comparison
        for compare in (compare_brokers, compare_tasks, compare_workflows, compare_streams)
        for comparison in compare(figures)
    ]
    assert HEADLINES <= {comparison.load for comparison in comparisons}
    lines = ["| Load | Compared with | Leveret's speed |", "|---|---|---|"]
    for load, peer, speed in sorted(comparisons, key=lambda comparison: -comparison.speed):
        if speed < BEHIND_BELOW:
            lines.append(f"| {load} | {peer} | **{speed:.2f} times** |")
        elif load in HEADLINES:
            lines.append(f"| {load} | {peer} | {speed:.1f} times |")
    return "\n".join(lines) + "\n\n"


def page() -> str:
    """Return the README with the table that follows from the figures."""
    before, after = TABLE.split(README.read_text(encoding="utf-8"))
    return before + table(FIGURES.read_text(encoding="utf-8")) + after


if __name__ == "__main__":
    README.write_text(page(), encoding="utf-8")
