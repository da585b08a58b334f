"""What a leader that still lives tells its successor: from where on nobody has seen a message.

Without a word the successor takes all below the mark for delivered (docs/decisions/0007), as it
must if the former one is dead. The word counts in the term right after its own, since nobody can
have led in between, and for the first lead of that term: a second one, after a crash of the
queue's actor, does not know what the first one handed out.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from . import protocol
from .leader.lead import Lead
from .leader.stream_lead import StreamLead
from .seams import Desk, QueueLog

AnyLead = TypeVar("AnyLead", bound="Lead | StreamLead")


class Succession:
    """Of one queue on one node."""

    def __init__(
        self, log: QueueLog, desk: Desk, to_leader: Callable[[protocol.ToLeader], None]
    ) -> None:
        """Keep the last word of this node's leads until `to_leader` can pass it on."""
        self._log = log
        self._desk = desk
        self._to_leader = to_leader
        self._ended_term = 0
        """Of the lead that has ended here last. Its successor may have the same term."""
        self._words: list[protocol.ToLeader] = []

    def begin(self, lead: AnyLead) -> AnyLead:
        """Say whose word a lead, which is returned, may take."""
        if isinstance(lead, Lead):
            if lead.term != self._desk.led_term:
                lead.follows = lead.term - 1
            elif lead.term == self._ended_term:
                lead.follows = lead.term
            self._desk.led_term, self._ended_term = lead.term, 0
        return lead

    def tell(self, former: Lead | StreamLead | None) -> None:
        """Pass on what `former` handed out, once the next leader is known.

        former: what has just ended; None: nothing has.
        """
        if isinstance(former, Lead):
            self._ended_term = former.term
            self._words = [
                protocol.Unseen(former.term, former.messages.unseen_from),
                protocol.Served(sorted({node for node, _ in former.dispatcher.consumers})),
            ]
            self._desk.letters += former.burying.under_way
        if self._log.leader is not None:
            words, self._words = self._words, []
            for word in words:
                self._to_leader(word)
