"""A pytest plugin that marks tests as `slow` by their measured time, and that measures them.

If TEST_DURATIONS names a folder, each pytest process logs its tests there.
`python -m tests.support.durations FOLDER` then writes the slow ones to tests/slow.toml.
"""

from __future__ import annotations

import json
import os
import sys
import time
import tomllib
from collections import Counter, defaultdict
from collections.abc import Iterable
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

import pytest

RECORD = Path(__file__).parents[1] / "slow.toml"
HEADER = "# The slow test functions, by file. `make durations` writes this file.\n"
# A quick function may cost this much, and a little more for each of its cases.
FUNCTION_MAX_S = 0.5
CASE_MAX_S = 0.05


class Measurement(NamedTuple):
    """The cost of one case of a test function."""

    function: str
    cost_s: float
    fixtures: dict[str, float]
    """The shared fixtures that it uses, each with the part of the cost that set it up."""


class Stopwatch:
    """Measures the CPU time, or half of the real time if that is more: tests wait in parallel."""

    def __init__(self) -> None:
        self._start = self._read()

    def cost_s(self) -> float:
        return max(now - start for now, start in zip(self._read(), self._start, strict=True))

    def _read(self) -> tuple[float, float]:
        # Waiting for a free core is the machine's cost, not the test's.
        stats = Path("/proc/self/schedstat")
        queued_s = int(stats.read_bytes().split()[1]) / 1e9 if stats.exists() else 0
        return sum(os.times()[:4]), (time.monotonic() - queued_s) / 2


class Recorder:
    """Logs a measurement after each test."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._log = folder / f"{os.getpid()}.jsonl"
        self._fixtures: dict[str, float] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef):
        if fixturedef.scope == "function":
            return (yield)
        watch = Stopwatch()
        value = yield
        self._fixtures[fixturedef.argname] = watch.cost_s()
        return value

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Function):
        used = item._fixtureinfo.name2fixturedefs
        self._fixtures = {name: 0 for name in used if used[name][-1].scope != "function"}
        watch = Stopwatch()
        result = yield
        measurement = Measurement(function_of(item), watch.cost_s(), self._fixtures)
        with self._log.open("a") as log:
            log.write(json.dumps(measurement) + "\n")
        return result


def function_of(item: pytest.Item) -> str:
    return item.nodeid.partition("[")[0]


def pytest_configure(config: pytest.Config) -> None:
    if folder := os.environ.get("TEST_DURATIONS"):
        config.pluginmanager.register(Recorder(Path(folder)))


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    record = tomllib.loads(RECORD.read_text(encoding="utf-8"))
    seen = Counter[str]()
    for item in items:
        function = function_of(item)
        file, _, name = function.partition("::")
        seen[function] += 1
        smoke = item.get_closest_marker("smoke")
        kept = smoke.kwargs.get("cases", 1) if smoke else 0
        if name in record.get(file, ()) and seen[function] > kept:
            item.add_marker(pytest.mark.slow)


def find_slow(measurements: Iterable[Measurement]) -> dict[str, float]:
    """Return the cost of each slow function.

    The quick users of a shared fixture split its cost, since it would be set up only for them.
    """
    own_s, setup_s = defaultdict(float), defaultdict(float)
    cases, uses = Counter[str](), defaultdict(set)
    for function, cost_s, fixtures in measurements:
        cases[function] += 1
        own_s[function] += max(0, cost_s - sum(fixtures.values()))
        folder = function.rpartition("/")[0]
        for name, seconds in fixtures.items():
            uses[function].add((folder, name))
            setup_s[folder, name] += seconds
    slow: dict[str, float] = {}
    while True:
        quick = cases.keys() - slow
        users = Counter(fixture for function in quick for fixture in uses[function])
        for function in quick:
            cost_s = own_s[function] + sum(setup_s[one] / users[one] for one in uses[function])
            if cost_s > FUNCTION_MAX_S + CASE_MAX_S * cases[function]:
                slow[function] = cost_s
        if quick.isdisjoint(slow):
            return slow


def write_record(slow: Iterable[str]) -> None:
    """Write only the names, so that a new measurement changes few lines."""
    lines = [HEADER]
    for file, functions in groupby(sorted(slow), lambda one: one.partition("::")[0]):
        names = "".join(f'    "{one.partition("::")[2]}",\n' for one in functions)
        lines.append(f'"{file}" = [\n{names}]\n')
    RECORD.write_text("".join(lines), encoding="utf-8")


if __name__ == "__main__":
    logged = "".join(log.read_text() for log in Path(sys.argv[1]).iterdir())
    write_record(find_slow(Measurement(*json.loads(line)) for line in logged.splitlines()))
