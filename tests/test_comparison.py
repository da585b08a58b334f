"""What `make bench` writes into the page of figures."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree as ET

from tests.benchmarks.comparison import LEVERET, RABBITMQ, Load, Measured, Row, save, table_of

OURS = Measured(2_000.4, 1_999, 40, 3, (1.25, 30), (2.5, 1_600))
THEIRS = Measured(1_000, 1_000, 80, 4, (2.5, 15), (5, 100))
ROWS = [
    Row(Load("one node, window 1"), {LEVERET: OURS, RABBITMQ: THEIRS}),
    Row(Load("no confirms", window=0), {LEVERET: OURS, RABBITMQ: THEIRS}),
]


def test_a_load_has_both_brokers_and_the_part_of_one_in_the_other() -> None:
    assert [
        "| one node, window 1 | Leveret | 2,000 | 1,999 | 40 | 3.0 | 1.2 / 30 | 2.5 / 1,600 |",
        "| | RabbitMQ | 1,000 | 1,000 | 80 | 4.0 | 2.5 / 15 | 5.0 / 100 |",
        "| | ÷ | **2.00** | **2.00** | **0.50** |  | **0.50** / **2.00** | **0.50** / **16** |",
        "| no confirms | Leveret | - | 1,999 | 40 | 3.0 | - | 2.5 / 1,600 |",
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
