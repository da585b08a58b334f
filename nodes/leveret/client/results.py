"""What calls return: small values with names."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from .core.connection import ConnectionCore
    from .core.topology import Topology

Guarantee = Literal["exactly once", "at least once", "at most once"]
"""How often the broker may store a message if the connection breaks before its confirm.

Exactly once: the client sends it again, and the broker recognises duplicates by their numbers.

At least once: the client sends it again, so it may be stored twice.

At most once: the client doesn't send it again, and raises `ConnectionLost`.
"""


@dataclass(frozen=True)
class Queue:
    """A declared queue. If the broker chose its name, it gets a new one after a reconnect.

    Examples:
        >>> from leveret.client.core.topology import Topology
        >>> Queue("hello", 3, 0, Topology()).name
        'hello'
    """

    declared_as: str
    message_count: int
    consumer_count: int
    _topology: Topology = field(repr=False, compare=False)

    @property
    def name(self) -> str:
        """The queue's current name."""
        return self._topology.resolve(self.declared_as)

    def forget(self) -> None:
        """Don't declare this queue again after a reconnect.

        Examples:
            >>> from leveret.client.core.topology import Topology
            >>> Queue("hello", 3, 0, Topology()).forget()
        """
        self._topology.forget_queue(self.declared_as)

    def __str__(self) -> str:
        return self.name


def name_of(queue: str | Queue) -> str:
    """The name by which the program knows a queue.

    Examples:
        >>> name_of("hello")
        'hello'
    """
    return queue if isinstance(queue, str) else queue.declared_as


@dataclass(frozen=True)
class ConnectionStatistics:
    """The counters and the current state of a connection.

    Examples:
        >>> ConnectionStatistics("READY", 2, 10, 9, 1, 5, 0, 0, None, "at least once").published
        10
    """

    state: str
    channels: int
    published: int
    """Messages that were published since the start, on channels that are open."""
    confirmed: int
    """Those of them that the broker confirmed."""
    unconfirmed: int
    """Those that wait for their confirm."""
    delivered: int
    """Messages that came to consumers."""
    stale: int
    """Acknowledgements that came too late, because the message's connection was lost."""
    recoveries: int
    """How often the client has reconnected."""
    blocked: str | None
    """Why the broker blocks publishers, or None."""
    guarantee: Guarantee


def statistics_of(core: ConnectionCore) -> ConnectionStatistics:
    """The counters of a connection, of either face."""
    channels = core.channels.values()
    guarantee: Guarantee = "at most once"
    if core.wire.is_robust:
        guarantee = "exactly once" if core.wire.removes_duplicates else "at least once"
    return ConnectionStatistics(
        state=core.state.name,
        channels=len(channels),
        published=sum(channel.published for channel in channels),
        confirmed=sum(channel.window.confirmed for channel in channels),
        unconfirmed=sum(len(channel.window) for channel in channels),
        delivered=core.delivered,
        stale=sum(channel.settlements.stale for channel in channels),
        recoveries=core.recoveries,
        blocked=core.blocked,
        guarantee=guarantee,
    )
