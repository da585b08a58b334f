"""What the processes of a run count, and report to each other as JSON, one object per line."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from typing import Final, Literal

import msgspec
import trio

from .histogram import Histogram
from .receipts import Came, Faults, Sent


class Command(msgspec.Struct, frozen=True):
    """From the command to a worker. The plan comes first, as a line of its own."""

    do: Literal["begin", "stop producing", "stop"]
    at_ns: int = 0
    """Of `begin`: when, by the wall clock."""


class Ready(msgspec.Struct, frozen=True, tag="ready"):
    """All clients of the worker are connected."""


_SUMS: Final = (
    *("published", "confirmed", "refused", "returned", "consumed", "reconnects", "cancelled"),
    "client_cpu_s",
)


class Interval(msgspec.Struct, tag="interval"):
    """What happened between two ticks, in one worker or, added up, in all."""

    number: int
    """From 1; it ends `number` intervals after the beginning, the last one may be short."""
    published: int = 0
    confirmed: int = 0
    refused: int = 0
    """Messages answered with basic.nack."""
    returned: int = 0
    """Mandatory messages that fitted no queue."""
    consumed: int = 0
    reconnects: int = 0
    cancelled: int = 0
    """Consumers that the broker cancelled; they began again."""
    unconfirmed: int = 0
    """At its end."""
    disconnected: int = 0
    """Clients without a broker at its end."""
    blocked: int = 0
    """Producers whom the broker held back at its end."""
    client_cpu_s: float = 0.0
    busiest_cpu_s: float = 0.0
    """The most that any one worker used."""
    confirm: Histogram = msgspec.field(default_factory=Histogram)
    """From a message's departure to its confirm."""
    delivery: Histogram = msgspec.field(default_factory=Histogram)
    """From a message's departure to its consumer."""

    def beside(self, other: Interval) -> None:
        """Add what happened in another worker at the same time."""
        self._count(other)
        self.unconfirmed += other.unconfirmed
        self.disconnected += other.disconnected
        self.blocked += other.blocked
        self.busiest_cpu_s = max(self.busiest_cpu_s, other.busiest_cpu_s)

    def then(self, later: Interval) -> None:
        """Add what happened later."""
        self._count(later)
        self.number = later.number
        self.unconfirmed = later.unconfirmed
        self.disconnected = later.disconnected
        self.blocked = later.blocked
        self.busiest_cpu_s += later.busiest_cpu_s

    def _count(self, other: Interval) -> None:
        for name in _SUMS:
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self.confirm.add(other.confirm)
        self.delivery.add(other.delivery)


class Produced(msgspec.Struct, frozen=True, tag="produced"):
    """All producers of the worker have ended; seconds since the beginning."""

    published_until_s: float
    confirmed_until_s: float
    arrivals: int
    """Messages that the broker took and that are to come to consumers, one for each queue."""


class Consumed(msgspec.Struct, frozen=True, tag="consumed"):
    """All consumers of the worker have taken as many messages as they were to take."""


class Finished(msgspec.Struct, frozen=True, tag="finished"):
    """The last word of a worker."""

    consumed_at_s: float
    """When the last message came, in seconds since the beginning; 0: none did."""
    stopped_at_s: float
    """When the last consumer took no more."""
    faults: Faults
    sent: list[Sent] = []
    came: list[Came] = []


class Failed(msgspec.Struct, frozen=True, tag="failed"):
    """The worker cannot go on; kind as that of `PerfError`."""

    kind: str
    text: str


Report = Ready | Interval | Produced | Consumed | Finished | Failed


async def lines_of(stream: trio.abc.ReceiveStream) -> AsyncGenerator[bytes]:
    """Yield the whole lines that come, until the end, without their ends."""
    pieces: list[bytes] = []
    async for chunk in stream:
        first, *others = bytes(chunk).split(b"\n")
        pieces.append(first)
        for other in others:
            yield b"".join(pieces)
            pieces = [other]


class Clock:
    """The wall clock as it was at the start, going on evenly: comparable between processes.

    wall_ns: the wall clock; it is read once, since it may be set meanwhile.
    """

    def __init__(self, wall_ns: Callable[[], int]) -> None:
        self._offset_ns = wall_ns() - self._elapsed_ns()

    @staticmethod
    def _elapsed_ns() -> int:
        return int(trio.current_time() * 1e9)

    def now_ns(self) -> int:
        """Nanoseconds since 1970."""
        return self._elapsed_ns() + self._offset_ns

    def trio_time(self, at_ns: int) -> float:
        """A time of this clock, on trio's."""
        return (at_ns - self._offset_ns) / 1e9


class Tally:
    """The interval that is going on, in one process."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.interval = Interval(1)
        self.began_at_ns = 0
        self.last_consumed_at_ns = 0

    def seconds_of(self, at_ns: int) -> float:
        """A time, in seconds since the beginning of the run."""
        return (at_ns - self.began_at_ns) / 1e9

    def now_s(self) -> float:
        """Seconds since the beginning of the run."""
        return self.seconds_of(self.clock.now_ns())

    def take(self) -> Interval:
        """The interval that has ended; the next one begins."""
        ended = self.interval
        self.interval = Interval(ended.number + 1)
        return ended
