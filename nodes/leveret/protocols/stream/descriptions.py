"""What a stream connection reports to operators. The fields have RabbitMQ's names."""

from __future__ import annotations

from typing import Literal

import msgspec

from leveret.actors import Request


class PublisherSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A publisher. Its numbers count entries, so a batch counts as one."""

    stream: str
    publisher_id: int
    reference: str
    published: int
    confirmed: int
    errored: int


class SubscriptionSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A subscription. `offset` is the next one that it gets, and `offset_lag` how many follow."""

    stream: str
    subscription_id: int
    credits: int
    consumed: int
    offset: int
    offset_lag: int
    active: bool
    activity_status: Literal["up", "single_active", "waiting"]
    properties: dict[str, str]


class DescribeStreams(Request[tuple[list[PublisherSeen], list[SubscriptionSeen]]]):
    """To a stream connection: list its publishers and subscriptions."""
