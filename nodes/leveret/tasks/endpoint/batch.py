"""What a call sends: messages with their places, and the queues that they need."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from leveret.tasks import clock

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from leveret.client import Properties
    from leveret.tasks.routing import Queue

LOT_MAX: Final = 1_000
"""Messages of one call that are on their way: the next ones leave when the broker has these. So a
call of very many neither holds up a loop nor is too late for being long."""


class Outgoing(NamedTuple):
    """A message, and where it goes. queue: declared before, if it is not known to be there.

    declare: the arguments of the durable queue `routing_key`, which is declared for this message.
    """

    exchange: str
    routing_key: str
    properties: Properties
    body: bytes
    queue: Queue | None = None
    declare: Mapping[str, Any] | None = None


class Batch:
    """What one call comes to: queues that it alone needs, then messages that leave together."""

    __slots__ = ("messages", "queues")

    def __init__(self) -> None:
        self.queues: list[Queue] = []
        self.messages: list[Outgoing] = []

    def lots(self) -> Iterator[None]:
        """Have `messages` be one lot after the other, of `LOT_MAX` at most."""
        whole = self.messages
        for start in range(0, len(whole) or bool(self.queues), LOT_MAX):
            self.messages = whole[start : start + LOT_MAX]
            if len(whole) > LOT_MAX:
                _set_delays(self.messages)
            yield


def _set_delays(messages: Sequence[Outgoing]) -> None:
    """Have messages come when they are due, though they leave long after they were made."""
    now = clock.now()
    for outgoing in messages:
        headers = outgoing.properties.headers or {}
        if "x-delay" in headers and headers.get("eta"):
            left = datetime.fromisoformat(str(headers["eta"])) - now
            headers["x-delay"] = max(int(left.total_seconds() * 1000), 0)
