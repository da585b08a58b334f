"""A consumer as its queue's leader sees it, and what is handed to it. Pure."""

from __future__ import annotations

from bisect import bisect_left
from functools import partial
from itertools import accumulate, repeat
from operator import attrgetter
from typing import Final, NamedTuple

from leveret.broker.queues.replicated.state import Location

from .selection import Selection

ConsumerKey = tuple[int, int]
"""Node of the consumer's channel, and the consumer's number on that node."""

WINDOW: Final = 2_000
WINDOW_BYTES: Final = 2 << 20
"""Messages, and their bytes, handed to a consumer and not yet written to its socket: bounds what
a client that never reads can make the broker buffer.  One message may go over."""


class Delivery(NamedTuple):
    """One message on its way to a consumer."""

    sequence: int
    location: Location
    redelivered: bool


_new_delivery: Final = partial(tuple.__new__, Delivery)
"""Makes one without a call in Python."""
_size_of: Final = attrgetter("size")


class Consumer:
    """A consumer as the leader sees it."""

    __slots__ = (
        "activated",
        "ahead",
        "attachment",
        "default_timeout_ms",
        "exclusive",
        "held",
        "key",
        "newest",
        "no_ack",
        "paused",
        "prefetch",
        "priority",
        "reads_ahead",
        "seen",
        "selection",
        "timeout_ms",
        "unwritten",
        "unwritten_bytes",
    )

    def __init__(
        self,
        key: ConsumerKey,
        *,
        prefetch: int,
        no_ack: bool,
        exclusive: bool,
        priority: int = 0,
        attachment: int = 0,
        activated: int = 0,
        timeout_ms: int | None = None,
        default_timeout_ms: int = 0,
    ) -> None:
        self.key = key
        self.attachment = attachment
        """Which registration of it this is, as its own node counts them: deliveries and what is
        written are told with it, so that those of an earlier one do not count."""
        self.prefetch = prefetch
        """Unacknowledged messages it may hold; 0 is unlimited."""
        self.no_ack = no_ack
        self.exclusive = exclusive
        self.priority = priority
        self.activated = activated
        """A number that grows with each choice of a single active consumer, if it was chosen."""
        self.timeout_ms = timeout_ms
        """How long it may hold a message; 0: for ever; None: it goes by its queue, or by its node's
        `default_timeout_ms`."""
        self.default_timeout_ms = default_timeout_ms
        self.held: dict[int, int] = {}
        """What it got and did not settle, and when it got that (ms)."""
        self.newest = 0
        """The highest unmarked message that was handed to it, and not given back unseen."""
        self.unwritten = 0
        self.unwritten_bytes = 0
        self.paused = False
        """Its channel is at a limit of its own."""
        self.reads_ahead = False
        """Its node keeps what is beyond its prefetch; see `read_ahead`."""
        self.ahead = 0
        """How much that may be."""
        self.selection: Selection | None = None
        """The messages that it wants; None: all."""
        self.seen: set[int] | None = None
        """What its client has of what it holds, said as it leaves."""

    @property
    def beyond(self) -> int:
        """How much it was handed that its client cannot have got."""
        return max(len(self.held) - self.prefetch, 0) if self.reads_ahead else 0

    def room(self) -> int:
        """Return how many messages may be handed to it now."""
        if self.paused or self.unwritten_bytes >= WINDOW_BYTES:
            return 0
        room = WINDOW - self.unwritten
        if self.prefetch and not self.no_ack:
            room = min(room, self.prefetch + self.ahead - len(self.held))
        return max(room, 0)

    def take_fresh(self, first: int, locations: list[Location], now_ms: int) -> list[Delivery]:
        """Note that it gets messages from number `first` on, which nobody has had before.

        It gets fewer than there are if they are more than its window of bytes.
        """
        totals = list(accumulate(map(_size_of, locations), initial=self.unwritten_bytes))
        count = min(bisect_left(totals, WINDOW_BYTES), len(locations))
        sequences = range(first, first + count)
        self.newest = max(self.newest, sequences[-1])
        self.unwritten += count
        self.unwritten_bytes = totals[count]
        if not self.no_ack:
            self.held.update(dict.fromkeys(sequences, now_ms))
        return list(map(_new_delivery, zip(sequences, locations, repeat(False))))
