"""How a queue and its consumers are doing at one moment, as the leader sees it."""

from __future__ import annotations

from typing import NamedTuple

from leveret.broker.queues.leader.lead import Lead
from leveret.broker.queues.leader.stream_lead import StreamLead

from .action import LeadAction


class Moment(NamedTuple):
    """Counts of messages, unless they say otherwise."""

    arrived: int
    left: int
    is_paused: bool
    ready: int = 0
    delayed: int = 0
    held: int = 0
    consumers: int = 0
    """How many take turns."""
    unread: int = 0
    """Consumers that don't read what was sent to them."""
    prefetch: int = 0
    """The largest prefetch of the consumers that hold as much as they may; 0 if none does."""
    oldest_ms: int = 0
    """When the message was delivered that has been held for the longest time; 0 if none is."""
    slows_publishers: bool = False


class Observe(LeadAction[Moment]):
    """Describe the queue; this takes one step for each consumer."""

    def carry_out(self, lead: Lead) -> None:
        """Answer at once."""
        lead.note_lives()
        state, dispatcher, messages = lead.state, lead.dispatcher, lead.messages
        consumers = dispatcher.consumers.values()
        full = [one for one in consumers if not one.room()]
        at_limit = [one for one in full if one.paused or 0 < one.prefetch <= len(one.held)]
        since = (next(iter(one.held.values())) for one in consumers if one.held)
        self.reply(
            Moment(
                arrived=state.next - 1,
                left=state.next - 1 - state.live,
                is_paused=state.is_paused,
                ready=messages.ready,
                delayed=messages.delayed_count,
                held=lead.unacked,
                consumers=dispatcher.active,
                unread=len(full) - len(at_limit),
                prefetch=max((one.prefetch or len(one.held) for one in at_limit), default=0),
                oldest_ms=min(since, default=0),
                slows_publishers=lead.lag.is_behind,
            )
        )

    def carry_out_on_stream(self, lead: StreamLead) -> None:
        """Answer at once. Messages stay in a stream, so none of them waits for a consumer."""
        self.reply(Moment(arrived=lead.state.next - 1, left=0, is_paused=lead.state.is_paused))
