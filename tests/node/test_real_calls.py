"""The budgets for lone requests on real nodes. They leave room for an extra wake-up."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.real_calls import counted_requests

BUDGETS = {
    1: {"empty get": 212, "declaration": 265, "lone message": 520},
    3: {"empty get": 420, "declaration": 770, "lone message": 1_600},
}


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.parametrize("size", BUDGETS)
def test_a_lone_request_costs_real_nodes_no_more(size: int, tmp_path: Path) -> None:
    with counted_requests(tmp_path, size) as requests:
        for name, budget in BUDGETS[size].items():
            assert 0 < requests[name]() <= budget, name
