"""Planned work repeats nothing that a connected consumer holds or has acknowledged."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from chaos.checkers.messages import complaint, shown
from chaos.history import Deliver, Ended, Event, Fault, MessageId, Settle

PLANNED: Final = ("rolling-restart", "rebalance", "restart", "transfer")
"""The kinds of faults that are planned work."""


def repeats(events: Sequence[Event]) -> Iterator[str]:
    """Complain of messages that came again after a delivery that was acknowledged, even later on.

    This applies only to runs in which nothing fails. Only sessions that ended in order count:
    the acknowledgements of the others may not have reached their node.
    """
    if any(isinstance(event, Fault) and event.kind not in PLANNED for event in events):
        return
    whole = {event.session for event in events if isinstance(event, Ended)}
    settled = {
        (event.session, event.tag): event.type for event in events if isinstance(event, Settle)
    }
    acknowledged: dict[tuple[str, MessageId], Deliver] = {}
    found = []
    for event in events:
        if not isinstance(event, Deliver) or event.id is None or event.session not in whole:
            continue
        # A delivery that is never settled may be an old one, which reached a closing client late.
        outcome = settled.get((event.session, event.tag))
        before = acknowledged.get((event.queue, event.id))
        if before is not None and outcome is not None:
            found.append(
                f"{shown(event.id)} from {event.queue} to {before.session} at {before.t:.3f} and"
                f" to {event.session} at {event.t:.3f}"
            )
        elif outcome == "ack":
            acknowledged[event.queue, event.id] = event
    yield from complaint("repeated", found)
