"""Early entries, which members apply as soon as a majority has them in memory.

An entry is early if none of its commands has to wait for the disk. It is committed like every
other entry, once a majority has synced it, so votes, terms and commits don't depend on this module.
A member applies it earlier only if all entries before it are committed, or are early too. So a
command that has to wait for the disk is never applied before its commit.

    leader ── Append, AskHeld ──► follower      follower ── Held ──► leader, without a sync
    leader ── ApplyEarly ──► a follower on which somebody waits for the entry

If members that held an early entry crash before their sync, a new leader may replace the entry.
A member that has applied it then computes its state again (`Member._take_back`).
"""

from __future__ import annotations

from typing import Final

from leveret.consensus.messages import ApplyEarly, AskHeld, Held
from leveret.consensus.raft.guard import Guard
from leveret.storage import GroupLog
from leveret.transport import NodeId

FORMAT: Final = 4
"""The first format in which nodes know these messages."""

UNCOMMITTED_BYTES_MAX: Final = 16 << 20
"""If the disks are this far behind, further entries wait for them."""


class Early:
    """The early entries of one member. It moves `GroupLog.early_index`.

    sizes: on the leader, the bytes of each early entry that isn't committed yet, by its index.
    """

    def __init__(self, node: NodeId, log: GroupLog, guard: Guard) -> None:
        self._node = node
        self._log = log
        self._guard = guard
        self.sizes: dict[int, int] = {}

    def proposed(self, size_bytes: int) -> None:
        """Note that the last entry of the leader's log is early."""
        if sum(self.sizes.values()) < UNCOMMITTED_BYTES_MAX:
            self.sizes[self._log.last_index] = size_bytes

    def receive(self, peer: NodeId, message: AskHeld | Held | ApplyEarly) -> None:
        """Handle a message of another member."""
        core, log = self._guard.core, self._log
        term, index = message
        if term != core.term or peer not in self._guard.links.members:
            return
        if isinstance(message, Held):
            follower = self._guard.replication.followers[peer]
            follower.held_index = max(follower.held_index, index)
        elif log.commit_index < index <= log.last_index and log.term_at(index) == term:
            # An entry of the leader's own term proves that both logs agree up to it.
            if isinstance(message, AskHeld):
                self._guard.tell(peer, Held(term, index))
            else:
                log.early_index = max(log.early_index, index)

    def decide(self) -> None:
        """As the leader, find out up to which entry members may apply the log."""
        commit, links = self._guard.core.commit_index, self._guard.links
        self.sizes = {index: size for index, size in self.sizes.items() if index > commit}
        followers, voters = self._guard.replication.followers, links.configuration.voters
        held = [self._log.last_index] if self._node in voters else []
        held += (followers[peer].held_index for peer in links.members if peer in voters)
        if links.configuration.is_majority(len(held)):
            index = min(sorted(held, reverse=True)[len(voters) // 2], self._last_in_row())
            if index > commit:
                self._log.early_index = max(self._log.early_index, index)

    def tell(self) -> None:
        """As the leader, ask about the entries that were sent, and tell those who are waiting."""
        guard, last = self._guard, self._last_in_row()
        term, commit = guard.core.term, guard.core.commit_index
        for peer, follower in guard.replication.followers.items():
            if not guard.links.counts_vote_of(peer):
                continue
            index = min(last, follower.position)
            if index > max(commit, follower.asked_index):
                follower.asked_index = index
                guard.tell(peer, AskHeld(term, index))
            index = min(self._log.early_index, follower.position)
            if index > commit and follower.hears_early(index):
                guard.tell(peer, ApplyEarly(term, index))

    def _last_in_row(self) -> int:
        """Return the last index up to which each entry is committed or early."""
        index = max(self._guard.core.commit_index, self._log.early_index)
        while index + 1 in self.sizes:
            index += 1
        return index
