"""What an operator has a queue's leader do with it: pause, resume, end messages.

Deliveries are the leader's soft state, so a command that takes messages away must not come to the
log when another leader, who does not know of it, has handed them out.  A *hold* sees to that: the
leader takes one, and only if it still leads when the log has it, sends the command, which counts
under that hold alone.  The next leader replaces the hold before it delivers anything.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from leveret.broker.queues.messages import QueueGone
from leveret.broker.queues.replicated import machine
from leveret.broker.queues.replicated.ranges import to_ranges
from leveret.storage import DamagedEntry

from .action import LeadAction, NotLeading

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from leveret.broker.queues.leader.lead import Lead
    from leveret.broker.queues.leader.stream_lead import StreamLead

CANCEL_MAX: Final = 10_000
"""Messages that one action cancels."""


class Busy(Exception):
    """The leader is doing something else for an operator."""


class Pause(LeadAction[bool]):
    """Stop the queue's deliveries, or let them go on; the answer is whether that is a change."""

    def __init__(self, *, is_paused: bool) -> None:
        super().__init__()
        self._is_paused = is_paused

    def carry_out(self, lead: Lead) -> None:
        """Answer when the log has it."""
        self._pause(lead)

    def carry_out_on_stream(self, lead: StreamLead) -> None:
        """As `carry_out`."""
        self._pause(lead)

    def _pause(self, lead: Lead | StreamLead) -> None:
        if lead.state.is_paused == self._is_paused:
            self.reply(False)
            return

        def done(reply: object) -> None:
            if reply == machine.OK:
                self.reply(True)
            else:
                self.fail(QueueGone())

        lead.submit(machine.pause(lead.uid, is_paused=self._is_paused), done)


class CancelDelayed(LeadAction[int]):
    """End delayed messages before they are due; the answer is how many."""

    def __init__(self, sequence: int | None) -> None:
        """End message `sequence`, or with None those that are due first, `CANCEL_MAX` at most."""
        super().__init__()
        self._sequence = sequence

    def carry_out(self, lead: Lead) -> None:
        """Answer when the log has it.

        Raises (through the answer):
            Busy
        """
        lead.note_lives()
        messages = lead.messages
        if self._sequence is None:
            chosen = messages.delayed(CANCEL_MAX)
        else:
            chosen = [self._sequence] if messages.is_delayed(self._sequence) else []
        if not chosen:
            self.reply(0)
            return
        _end(lead, chosen, self)


class Discard(LeadAction[int]):
    """End messages that nobody holds, also delayed ones; the answer is how many."""

    def __init__(self, sequences: Iterable[int]) -> None:
        super().__init__()
        self._sequences = sequences

    def carry_out(self, lead: Lead) -> None:
        """Answer when the log has it.

        Raises (through the answer):
            Busy
        """
        chosen = pick(lead, self._sequences)
        if chosen:
            _end(lead, chosen, self)
        else:
            self.reply(0)


def pick(lead: Lead, sequences: Iterable[int]) -> list[int]:
    """Return in their order those messages that are there and that nobody holds."""
    lead.note_lives()
    messages, state = lead.messages, lead.state
    return [
        sequence
        for sequence in sorted(set(sequences))
        if state.locate(sequence) is not None
        and (messages.is_delayed(sequence) or messages.is_ready(sequence))
    ]


def withdraw(lead: Lead, sequences: Iterable[int]) -> set[int]:
    """Take messages out whose end is on its way; return those that were delayed."""
    delayed = set(filter(lead.messages.is_delayed, sequences))
    lead.messages.withdraw_delayed(delayed)
    lead.messages.withdraw(sequence for sequence in sequences if sequence not in delayed)
    return delayed


def _end(lead: Lead, chosen: Sequence[int], action: LeadAction[int]) -> None:
    if lead.is_acting:
        action.fail(Busy())
        return
    withdraw(lead, chosen)
    departure = lead.settler.departure(chosen)

    def held(number: int, _: int) -> None:
        lead.submit(machine.cancel(lead.uid, number, to_ranges(chosen)), ended)
        lead.submit(machine.let_go(lead.uid, number), lambda _: None)

    def ended(reply: object) -> None:
        lead.is_acting = False
        match reply:
            case ("done", int(count)):
                departure.report("deleted")
                action.reply(count)
            case _:
                action.fail(QueueGone() if reply == machine.GONE else NotLeading())

    hold(lead, held, action.fail)


def hold(
    lead: Lead,
    held: Callable[[int, int], None],
    fail: Callable[[Exception], None],
    way: machine.Way | None = None,
) -> None:
    """Take a hold; then call `held`, or `fail` if the lead is lost meanwhile.

    held: takes its number, and how many messages were on their way before (see `machine.hold`).
    """
    lead.is_acting = True

    def done(reply: object) -> None:
        match reply:
            case ("held", int(number), int(before)) if lead.is_current:
                try:
                    held(number, before)
                except DamagedEntry as error:  # the Raft group calls this, and must not fail
                    lead.fail(error)
                    fail(NotLeading())
            case _:
                lead.is_acting = False
                fail(QueueGone() if reply == machine.GONE else NotLeading())

    lead.submit(machine.hold(lead.uid, way), done)
