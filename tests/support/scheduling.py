"""A pytest plugin that uses the recorded costs: it marks tests as `slow`, and orders the files."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support import costs

RECORDED_AS = pytest.StashKey[str]()
"""The name under which the record has the cost of a case."""


def function_of(item: pytest.Item | pytest.TestReport) -> str:
    return item.nodeid.partition("[")[0]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say how much of a measured run the budgets don't count yet."""
    if terminalreporter.config.getoption("--measure"):
        passed = set(map(function_of, terminalreporter.stats.get("passed", ())))
        recorded = {function.removesuffix(costs.SMOKE) for function in costs.read_record()}
        if new := passed - recorded:
            terminalreporter.line(f"Test functions that `make costs` will add: {len(new)}")


@pytest.hookimpl(wrapper=True)  # marks before `-m` selects, and orders after it
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]):
    record = costs.read_record()
    slow = costs.find_slow(record)
    seen = Counter[str]()
    for item in items:
        function = function_of(item)
        seen[function] += 1
        smoke = item.get_closest_marker("smoke")
        if smoke and seen[function] <= smoke.kwargs.get("cases", 1):
            function += costs.SMOKE
        item.stash[RECORDED_AS] = function
        if function in slow:
            item.add_marker(pytest.mark.slow)
    yield
    if hasattr(config, "workerinput"):
        # If the longest files start first, all workers end at about the same time.
        real_s = Counter[str]()
        for item in items:
            if cost := record.get(item.stash[RECORDED_AS]):
                real_s[costs.file_of(item.nodeid)] += cost.real_s / cost.cases
        items.sort(key=lambda item: -real_s[costs.file_of(item.nodeid)])
