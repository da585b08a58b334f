"""A pytest plugin that uses the recorded costs: it marks tests as `slow`, and orders the files."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support import costs

RECORDED_AS = pytest.StashKey[str]()
"""The name under which the record has the cost of a case."""
CASES = pytest.StashKey[Counter[str]]()
"""How many cases CI runs under each of those names, among the collected files."""


def function_of(item: pytest.Item) -> str:
    return item.nodeid.partition("[")[0]


def _count_cases(items: list[pytest.Item]) -> None:
    for item in items:
        if not item.get_closest_marker("soak"):
            item.config.stash.setdefault(CASES, Counter())[item.stash[RECORDED_AS]] += 1


def pytest_deselected(items: list[pytest.Item]) -> None:
    _count_cases(items)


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
    _count_cases(items)
    if hasattr(config, "workerinput"):
        # If the longest files start first, all workers end at about the same time.
        real_s = Counter[str]()
        for item in items:
            cost = record.get(item.stash[RECORDED_AS], costs.DEFAULT_COST)
            real_s[costs.file_of(item.nodeid)] += cost.real_s / cost.cases
        items.sort(key=lambda item: -real_s[costs.file_of(item.nodeid)])
