"""Writes the README's comparison, and the opening of the figures, from `docs/reference/figures.md`.

    python -m tests.support.write_readme

It shows the loads in HEADLINES and ORDINARY_HEADLINES, and the weakest everyday load against
each peer.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import pairwise
from math import log
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"
FIGURES = ROOT / "docs/reference/figures.md"
TABLE = re.compile(r"^\| Load \| Compared with \|.*?\n\n", re.MULTILINE | re.DOTALL)
PICTURE = FIGURES.parent / "images/summary.svg"
SUMMARY = re.compile(r"^\| Compared with \| Leveret's weakest .*?\n\n", re.MULTILINE | re.DOTALL)
EVERYDAY_LOADS = {
    "one queue": "One busy queue",
    "window 1, no headers": "One message at a time",
    "50 publishers, 10 consumers": "50 publishers and 10 consumers",
    "8 consumers with prefetch 1": "Consumers that take one message at a time",
    "256 KiB": "Large messages",
    "topic": "Routing by topic",
    "fanout": "Each message to five queues",
    "single requests, declare and publish": "Declaring the queue before each message",
    "single requests, empty get": "Polling an empty queue",
    "single requests, request and reply": "Request and reply",
}
"""The loads of `make bench` in a user's words, except for the bulk loads and fixed rates."""
TASK_LOADS = {
    "Leveret, threads": "Short tasks in Leveret's worker, with threads",
    "Leveret, prefork": "Short tasks in Leveret's worker, with processes",
    "Celery on Leveret": "Unchanged Celery, with Leveret as its broker",
}
HEADLINES = {
    ("One busy queue, three nodes", "RabbitMQ"),
    ("One message at a time, three nodes", "RabbitMQ"),
    (TASK_LOADS["Leveret, threads"], "Celery on RabbitMQ"),
    (TASK_LOADS["Celery on Leveret"], "Celery on RabbitMQ"),
    ("Workflows of 100 steps, 20 at a time", "DBOS on PostgreSQL"),
}
ORDINARY = "Ordinary programs on a slow disk"
ORDINARY_HEADLINES = {
    "Request and reply, one node, slow disk",
    "Waiting for each confirm, one node, slow disk",
    "Unchanged Celery with `rpc://`, one node, slow disk",
}
"""These are shown beside both kinds of queue."""


class Comparison(NamedTuple):
    load: str
    peer: str
    speed: float
    """Leveret's rate divided by the peer's."""
    method: str


def section_of(figures: str, heading: str) -> str:
    return figures.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


def method_of(figures: str, heading: str) -> str:
    """Return how often a section's loads ran, according to its text."""
    found = re.search(r"medians? of (\w+) (?:\w+ )?(rounds|runs)", section_of(figures, heading))
    return f"median of {found[1].replace('three', '3')} {found[2]}" if found else "one run"


def with_spread(method: str, cell: str) -> str:
    spread = re.search(r"[\d.]+ to [\d.]+", cell)[0]
    return f"{method} ({spread})"


def rows_of(figures: str, heading: str) -> list[list[str]]:
    """Return the cells of the widest table in a section, without its head."""
    tables = re.findall(r"(?:^\|.*\n)+", section_of(figures, heading), re.MULTILINE)
    lines = max(
        tables, key=lambda table: table.partition("\n")[0].count("|"), default=""
    ).splitlines()
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[2:]]


def number(cell: str) -> float:
    """Return the first number in a cell, which is the median in `p50 / p99`."""
    return float(re.search(r"[\d,.]+", cell)[0].replace(",", ""))


def compare_brokers(figures: str) -> Iterator[Comparison]:
    method = method_of(figures, "Messages a second")
    nodes = load = ""
    for (name, peer, *_), ratios in pairwise(rows_of(figures, "Messages a second")):
        if name:
            nodes, _, load = name.partition(", ")
        if ratios[1] == "÷" and load in EVERYDAY_LOADS:
            yield Comparison(
                f"{EVERYDAY_LOADS[load]}, {nodes}",
                "NATS JetStream" if peer == "NATS" else peer,
                number(ratios[3]),
                with_spread(method, ratios[8]),
            )


def compare_ordinary(figures: str) -> Iterator[Comparison]:
    method = method_of(figures, ORDINARY)
    for load, _, _, classic, _, quorum in rows_of(figures, ORDINARY):
        for peer, cell in (
            ("RabbitMQ's classic queues", classic),
            ("RabbitMQ's quorum queues", quorum),
        ):
            if cell != "-":
                yield Comparison(
                    f"{load}, slow disk", peer, number(cell), with_spread(method, cell)
                )


def compare_tasks(figures: str) -> Iterator[Comparison]:
    rows = {row[0]: row for row in rows_of(figures, "Tasks")}
    peer, method = "Celery on RabbitMQ", method_of(figures, "Tasks")
    for name, load in TASK_LOADS.items():
        if row := rows.get(name):
            speed = number(row[1]) / number(rows[peer][1])
            yield Comparison(load, peer, speed, with_spread(method, row[4]))


def compare_workflows(figures: str) -> Iterator[Comparison]:
    method = method_of(figures, "Workflows")
    for runs, steps, ours, _, theirs, _, ratio in rows_of(figures, "Workflows"):
        load = f"Workflows of {steps} step{'s' * (steps != '1')}, {runs} at a time"
        speed = number(ours) / number(theirs)
        yield Comparison(load, "DBOS on PostgreSQL", speed, with_spread(method, ratio))


def compare_streams(figures: str) -> Iterator[Comparison]:
    rows, method = rows_of(figures, "Stream protocol"), method_of(figures, "Stream protocol")
    for ours, theirs in zip(rows[::3], rows[2::3], strict=True):
        nodes = "one node" if ours[1] == "1" else "three nodes"
        for verb, column, ratio in (("Writing", 3, ours[7]), ("Reading", 5, ours[8])):
            load = f"{verb} a stream{' in batches' * (ours[2] == 'batches')}, {nodes}"
            speed = number(ours[column]) / number(theirs[column])
            yield Comparison(load, "RabbitMQ's streams", speed, with_spread(method, ratio))


def compare_all(figures: str) -> list[Comparison]:
    """Return the comparisons of all everyday loads, Leveret's best first."""
    comparisons = [
        comparison
        for compare in (
            compare_brokers,
            compare_ordinary,
            compare_tasks,
            compare_workflows,
            compare_streams,
        )
        for comparison in compare(figures)
    ]
    assert HEADLINES <= {(one.load, one.peer) for one in comparisons}
    return sorted(comparisons, key=lambda one: -one.speed)


def headlines(figures: str) -> list[Comparison]:
    comparisons = compare_all(figures)
    weakest = {one.peer: one.load for one in comparisons}
    return [
        one
        for one in comparisons
        if (one.load, one.peer) in HEADLINES or one.load in {*ORDINARY_HEADLINES, weakest[one.peer]}
    ]


def table(figures: str) -> str:
    lines = ["| Load | Compared with | Leveret's speed | Measured as |", "|---|---|---|---|"]
    for load, peer, speed, method in headlines(figures):
        shown = f"**{speed:.2f} times**" if speed < 1 else f"{speed:.2f} times"
        lines.append(f"| {load} | {peer} | {shown} | {method} |")
    return "\n".join(lines) + "\n\n"


def summary(figures: str) -> str:
    cells: dict[str, list[str]] = {}
    for load, peer, speed, _ in compare_all(figures):
        cells.setdefault(peer, []).append(f"{load}: **{speed:.2f}**")
    lines = ["| Compared with | Leveret's weakest everyday load | Its best |", "|---|---|---|"]
    lines += [f"| {peer} | {loads[-1]} | {loads[0]} |" for peer, loads in sorted(cells.items())]
    return "\n".join(lines) + "\n\n"


def picture(figures: str) -> str:
    """Draw the headlines on a log scale, so that half and double the speed get equal bars."""
    rows = headlines(figures)
    axis, height = 760, 50 + 24 * len(rows)
    scale = 150 / max(abs(log(one.speed)) for one in rows)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 960 {height}" width="960"',
        ' font-family="sans-serif" font-size="13">',
        f'<rect width="960" height="{height}" fill="#ffffff"/>',
        '<g font-weight="bold"><text x="12" y="24">Load</text>',
        '<text x="410" y="24">Compared with</text>',
        f'<text x="{axis}" y="24" text-anchor="middle">Speed of Leveret (log scale)</text></g>',
    ]
    for index, (load, peer, speed, _) in enumerate(rows):
        y = 52 + 24 * index
        left, right = sorted((axis, axis + round(scale * log(speed))))
        color = "#e69f00" if speed < 1 else "#0072b2"
        lines += [
            f'<text x="12" y="{y}">{load.replace("`", "")}</text>',
            f'<text x="410" y="{y}">{peer}</text>',
            f'<rect x="{left}" y="{y - 12}" width="{right - left}" height="15" fill="{color}"/>',
            f'<text x="{right + 6}" y="{y}">{speed:.2f}</text>',
        ]
    return "\n".join([*lines, f'<path d="M{axis} 34V{height - 12}" stroke="#555"/>', "</svg>\n"])


def files() -> dict[Path, str]:
    """Return the text that each file should have, according to the measured tables."""
    figures = FIGURES.read_text(encoding="utf-8")
    before, after = TABLE.split(README.read_text(encoding="utf-8"))
    opening, details = SUMMARY.split(figures)
    return {
        README: before + table(figures) + after,
        FIGURES: opening + summary(figures) + details,
        PICTURE: picture(figures),
    }


def write() -> None:
    for file, text in files().items():
        file.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    write()
