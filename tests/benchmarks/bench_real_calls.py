"""The Python calls of real nodes for one lone request, with trio and the standard library.

    python tests/benchmarks/bench_real_calls.py

prints the figures of the first table in `docs/internals/costs.md`.
"""

from __future__ import annotations

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

sys.path.insert(0, str(Path(__file__).parents[2]))

from tests.support.real_calls import counted_requests


def main() -> None:
    for size in 1, 3:
        with TemporaryDirectory() as folder, counted_requests(Path(folder), size) as requests:
            for name, measure in requests.items():
                print(f"nodes: {size}, {name}:", round(measure()))


if __name__ == "__main__":
    main()
