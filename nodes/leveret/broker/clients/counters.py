"""What the connections of one node did since it started, for operators."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from typing import Final

BODY_SIZES: Final = (100, 1_000, 10_000, 100_000, 1_000_000, 10_000_000, 50_000_000, 100_000_000)
"""Up to so many bytes bodies are counted together, and at last those that are longer."""


class Deliveries:
    """Messages sent to clients, and acknowledged by them."""

    __slots__ = (
        "acknowledged",
        "delivered",
        "delivered_no_ack",
        "got",
        "got_empty",
        "got_no_ack",
        "redelivered",
    )

    def __init__(self) -> None:
        self.delivered = 0
        """Sent to consumers, and to clients that got them one by one."""
        self.delivered_no_ack = 0
        """Of these, to consumers that do not acknowledge."""
        self.got = 0
        """Of these, to clients that got them one by one."""
        self.got_no_ack = 0
        self.got_empty = 0
        """How often there was none to get."""
        self.redelivered = 0
        """Of those delivered, not for the first time."""
        self.acknowledged = 0
        """Acknowledged by clients."""


class ChannelCounts(Deliveries):
    """What one channel did, by the names that `Counters` has."""

    __slots__ = ("confirmed", "dropped", "published", "returned")

    def __init__(self) -> None:
        super().__init__()
        self.published = 0
        self.confirmed = 0
        self.returned = 0
        self.dropped = 0

    def seen(self) -> dict[str, int]:
        """Return those that are not 0."""
        names = (*Deliveries.__slots__, *self.__slots__)
        return {name: count for name in names if (count := getattr(self, name))}


class Counters(Deliveries):
    """Plain numbers of messages; connections add to them once a batch, never once a message."""

    __slots__ = (
        "body_bytes",
        "body_sizes",
        "channels_closed",
        "channels_opened",
        "confirmed",
        "connections_closed",
        "connections_opened",
        "consumers",
        "dropped",
        "published",
        "published_to_confirm",
        "publishers",
        "queues",
        "queues_declared",
        "returned",
        "settled",
        "stalls",
    )

    def __init__(self) -> None:
        super().__init__()
        self.queues: defaultdict[int, Deliveries] = defaultdict(Deliveries)
        """The same numbers for each queue, by its uid."""
        self.published = 0
        """Taken from clients."""
        self.published_to_confirm = 0
        """Of these, by those that asked for confirms."""
        self.confirmed = 0
        """Acknowledged to them."""
        self.returned = 0
        """Sent back: they were mandatory, and no queue took them."""
        self.dropped = 0
        """Those that no queue took, and that were not."""
        self.settled = 0
        """Acknowledged or rejected by clients, or by no_ack."""
        self.connections_opened = 0
        self.connections_closed = 0
        self.channels_opened = 0
        self.channels_closed = 0
        self.consumers = 0
        """How many there are now."""
        self.publishers = 0
        """Channels that are open and have published."""
        self.body_sizes = [0] * (len(BODY_SIZES) + 1)
        self.body_bytes = 0
        """Of all messages published."""
        self.queues_declared = 0
        """How often queue.declare was asked for."""
        self.stalls = 0
        """Steps for which all clients had to wait over 100 ms."""

    def count_stall(self) -> None:
        """Count a step that held up the event loop."""
        self.stalls += 1

    def take(self, size_bytes: int, count: int = 1) -> None:
        """Count the bodies of messages of one size that a client published."""
        self.body_sizes[bisect_left(BODY_SIZES, size_bytes)] += count
        self.body_bytes += size_bytes * count

    def deliver(
        self,
        channel: ChannelCounts,
        uid: int,
        count: int,
        redelivered: int = 0,
        *,
        is_held: bool = True,
    ) -> None:
        """Count messages of a queue that were sent to a consumer."""
        for counts in (self, self.queues[uid], channel):
            counts.delivered += count
            counts.redelivered += redelivered
            if not is_held:
                counts.delivered_no_ack += count

    def get(self, channel: ChannelCounts, uid: int, *, redelivered: bool, no_ack: bool) -> None:
        """Count a message of a queue that a client got."""
        for counts in (self, self.queues[uid], channel):
            counts.delivered += 1
            counts.got += 1
            counts.redelivered += redelivered
            counts.got_no_ack += no_ack

    def get_nothing(self, channel: ChannelCounts, uid: int) -> None:
        """Count a look into a queue that was empty."""
        for counts in (self, self.queues[uid], channel):
            counts.got_empty += 1
