"""Subpriorities order messages within a priority, and never across priorities."""

import pytest

from leveret.amqp.subpriorities import SUBPRIORITIES_ARGUMENT, SUBPRIORITY_HEADER
from leveret.client import Properties
from leveret.client.blocking import connect


@pytest.mark.parametrize(
    ("count", "expected"), [(20, b"edcab"), (9999, b"edcab"), (-1, b"eabcd"), ("20", b"eabcd")]
)
def test_invalid_values_are_limited_or_ignored(leveret_blocking_broker, count, expected):
    sent = {b"a": (9, -5), b"b": (9, "high"), b"c": (9, 1), b"d": (9, 9999), b"e": (255, None)}
    with connect(leveret_blocking_broker.url) as connection:
        channel = connection.channel()
        channel.declare_queue("q", arguments={"x-max-priority": 10, SUBPRIORITIES_ARGUMENT: count})
        for body, (priority, subpriority) in sent.items():
            properties = Properties(priority=priority, headers={SUBPRIORITY_HEADER: subpriority})
            channel.publish(body, "q", properties=properties)

        assert expected == b"".join(channel.get("q").body for _ in sent)
