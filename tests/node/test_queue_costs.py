"""Budgets for many queues and consumers, a tenth above the counts, which are exact for a seed."""

from __future__ import annotations

import pytest

from tests.support.queue_costs import Traffic, costs_with_queues

BURSTS = Traffic(queues=1, burst=50, bursts=4, interval_s=0.02)


@pytest.mark.parametrize(
    ("nodes", "traffic", "entries", "calls"),
    [
        pytest.param(1, Traffic(queues=100), 0.9, 210, id="one-100-queues"),
        pytest.param(3, Traffic(queues=100), 0.6, 480, id="three-100-queues"),
        pytest.param(1, BURSTS._replace(consumers_per_queue=10), 0.2, 53, id="10-consumers"),
        pytest.param(1, BURSTS._replace(consumers_per_queue=200), 0.2, 63, id="200-consumers"),
        pytest.param(1, BURSTS._replace(expiration="60000"), 0.2, 43, id="expiration"),
        pytest.param(1, BURSTS._replace(header="x-message-group"), 0.2, 51, id="groups"),
    ],
)
def test_a_message_costs_the_queues_no_more(
    monkeypatch: pytest.MonkeyPatch, nodes: int, traffic: Traffic, entries: float, calls: float
) -> None:
    each = costs_with_queues(monkeypatch, traffic, nodes=nodes)

    assert each["entries"] < entries, each
    assert sum(each[layer] for layer in ("broker/queues", "consensus", "storage")) < calls, each
