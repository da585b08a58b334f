"""A hanging disk or one broken link delays no confirm for long, through any healthy node."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from chaos.checkers.messages import complaint, shown
from chaos.history import Event, Fault, Outcome, Publish


def delays(events: Sequence[Event], *, within_s: float) -> Iterator[str]:
    """Complain of publishes that waited too long during such a fault.

    Unlike `silence`, this also finds a queue that confirms through some nodes only.
    """
    faults = [
        event
        for event in events
        if isinstance(event, Fault) and event.kind in ("hanging-disk", "broken-link")
    ]
    if not faults:
        return
    answered = {event.id: event.t for event in events if isinstance(event, Outcome)}
    found = [
        f"{shown(event.id)} through node {event.node} at {event.t:.3f}, during {fault.kind}"
        for event in events
        if isinstance(event, Publish)
        for fault in faults
        if fault.t <= event.t < min(answered.get(event.id, fault.until), fault.until) - within_s
        and (fault.kind == "broken-link" or event.node not in fault.nodes)
    ]
    yield from complaint("delayed", found)
