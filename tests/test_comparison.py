"""The benchmarks' tables, and the README's summary of them."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree as ET

from tests.benchmarks import bench_ordinary, bench_streams, bench_tasks, bench_workflows
from tests.benchmarks.comparison import (
    LEVERET,
    LOADS,
    RABBITMQ,
    Load,
    Measured,
    Row,
    in_turn,
    save,
    table_of,
)
from tests.support import write_readme

OURS = Measured(2_000.4, 1_999, 40, 3, (1.25, 30), (2.5, 1_600))
THEIRS = Measured(1_000, 1_000, 80, 4, (2.5, 15), (5, 100))
ROUNDS = {
    LEVERET: [OURS._replace(consumed=500), OURS._replace(cpu_us=900, confirm_ms=(9, 1)), OURS],
    RABBITMQ: [THEIRS, THEIRS._replace(consumed=800), THEIRS._replace(consumed=1_100)],
}
ROWS = [
    Row(Load("one node, window 1"), ROUNDS),
    Row(Load("no confirms", window=0), ROUNDS),
]


def test_the_table_shows_medians_ratios_and_spread_for_each_load() -> None:
    assert [
        (
            "| one node, window 1 | Leveret | 2,000 | 1,999 | 40 | 3.0 | 1.2 / 30 | 2.5 / 1,600 |"
            " 500 to 1,999 |"
        ),
        "| | RabbitMQ | 1,000 | 1,000 | 80 | 4.0 | 2.5 / 15 | 5.0 / 100 | 800 to 1,100 |",
        (
            "| | ÷ | **2.00** | **2.00** | **0.50** |  | **0.50** / **2.00** | **0.50** / **16** |"
            " 0.50 to 2.50 |"
        ),
        "| no confirms | Leveret | - | 1,999 | 40 | 3.0 | - | 2.5 / 1,600 | 500 to 1,999 |",
    ] == table_of(ROWS).splitlines()[2:6]


def test_the_page_gets_table_and_plot_and_keeps_its_other_sections(tmp_path: Path) -> None:
    page = tmp_path / "figures.md"
    page.write_text("# Figures\n\n## Messages a second\n\nold\n\n## Memory\n\nkept\n\n## Disk\n")

    save(page, ROWS, seconds=6, sync_ms=0.25)
    once = page.read_text()
    save(page, ROWS, seconds=6, sync_ms=0.25)

    assert once == page.read_text()
    assert "old" not in once
    assert once.startswith("# Figures\n\n## Messages a second\n\nMeasured with `make bench`")
    assert once.endswith("\n\n## Memory\n\nkept\n\n## Disk\n")
    assert table_of(ROWS) in once
    plot = ET.fromstring((tmp_path / "images" / "brokers.svg").read_text())
    texts = [element.text for element in plot.iter("{http://www.w3.org/2000/svg}text")]
    assert "one node, window 1" in texts


def test_the_readme_shows_the_weakest_load_with_its_spread(tmp_path: Path) -> None:
    page = tmp_path / "figures.md"
    page.write_text(write_readme.FIGURES.read_text())
    slow = {**ROUNDS, LEVERET: [OURS._replace(consumed=400)] * 3}
    rows = [Row(load, slow if load.name == "one node, fanout" else ROUNDS) for load in LOADS]

    save(page, rows, seconds=6, sync_ms=0.25)

    assert (
        "| Each message to five queues, one node | RabbitMQ | **0.40 times** "
        "| median of 3 rounds (0.36 to 0.50) |"
    ) in write_readme.table(page.read_text()).splitlines()


def test_the_readme_shows_ordinary_programs_beside_both_kinds_of_queue(tmp_path: Path) -> None:
    page, before = tmp_path / "figures.md", write_readme.FIGURES.read_text()
    page.write_text(before)
    classic = {bench_ordinary.OURS: [500, 600, 700], bench_ordinary.THEIRS: [1000] * 3}
    both = {**classic, (LEVERET, "quorum"): [400] * 3, (RABBITMQ, "quorum"): [200] * 3}
    rates = {f"{load}, one node": both for load in bench_ordinary.PROGRAMS}
    rates |= {f"{load}, one node": classic for load in bench_ordinary.CELERY_LOADS}
    rates["Weakest, three nodes"] = {**both, bench_ordinary.OURS: [100] * 3}

    bench_ordinary.save(page, rates, version="4.2.5", seconds=1, sync_ms=2)

    after = page.read_text()
    table = write_readme.table(after)
    for load in write_readme.ORDINARY_HEADLINES:
        assert f"{load} | RabbitMQ's classic queues | **0.60 times** | median of 3 rounds" in table
    assert "reply, one node, slow disk | RabbitMQ's quorum queues | 2.00 times" in table
    assert "Weakest, three nodes, slow disk | RabbitMQ's classic queues | **0.10 times**" in table
    old, new = (write_readme.section_of(one, write_readme.ORDINARY) for one in (before, after))
    assert before.replace(old, new) == after


def test_each_round_reverses_the_order_of_the_contenders() -> None:
    assert ["abc", "cba", "abc"] == ["".join(in_turn("abc", number)) for number in range(3)]


def test_the_readme_gets_the_spread_of_tasks_workflows_and_streams() -> None:
    ours, theirs = (9_000, 2_000, 4_000), (3_000, 2_000, 1_000)
    tasks = {
        (what, name): [bench_tasks.Figures(rate, 1, 1, 1, 1, 1) for rate in rates]
        for what in ("many", "one")
        for name, rates in (("Leveret, threads", ours), (bench_tasks.PEER, theirs))
    }
    engines = {LEVERET: [(rate, 1) for rate in ours], "DBOS": [(rate, 1) for rate in theirs]}
    brokers = {
        "synced": [(rate, 1, rate / 2, 1) for rate in ours],
        "written": [(1, 1, 1, 1)] * 3,
        RABBITMQ: [(rate, 1, rate, 1) for rate in theirs],
    }
    streams = bench_streams.lines_of(1, bench_streams.LOADS[0], brokers)
    figures = "".join(
        f"\n## {heading}\nThese are medians of three rounds.\n\n{table}\n"
        for heading, table in (
            ("Tasks", bench_tasks.table_of(tasks)),
            ("Workflows", bench_workflows.table_of({(20, 100): engines})),
            ("Stream protocol", "\n".join([bench_streams.HEAD, *streams])),
        )
    )

    [task] = write_readme.compare_tasks(figures)
    [workflow] = write_readme.compare_workflows(figures)
    writing, reading = write_readme.compare_streams(figures)

    assert figures.count("| 4,000 (2,000 to 9,000) |") == 3
    for one in task, workflow, writing:
        assert (2, "median of 3 rounds (1.00 to 4.00)") == (one.speed, one.method)
    assert (1, "median of 3 rounds (0.50 to 2.00)") == (reading.speed, reading.method)
