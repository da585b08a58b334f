"""Checks that a hanging disk or one broken link doesn't delay confirms on healthy nodes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from chaos.checkers.messages import format_id, summarize_violations
from chaos.history import Event, Fault, Outcome, Publish


def check_confirm_delays(events: Sequence[Event], *, within_s: float) -> Iterator[str]:
    """Report publishes that were confirmed too slowly while a disk hung or a link was broken.

    Unlike `check_confirm_gaps`, this also detects a queue that confirms through only some of the
    nodes.
    """
    faults = [
        event
        for event in events
        if isinstance(event, Fault) and event.kind in ("hanging-disk", "broken-link")
    ]
    if not faults:
        return
    outcome_times = {event.id: event.t for event in events if isinstance(event, Outcome)}
    violations = [
        f"{format_id(event.id)} through node {event.node} at {event.t:.3f}, during {fault.kind}"
        for event in events
        if isinstance(event, Publish)
        for fault in faults
        if fault.t
        <= event.t
        < min(outcome_times.get(event.id, fault.until), fault.until) - within_s
        and (fault.kind == "broken-link" or event.node not in fault.nodes)
    ]
    yield from summarize_violations("delayed", violations)
