"""What a leader knows of each other member, and a follower of what it told its leader."""

from __future__ import annotations

from collections import deque

from leveret.consensus.messages import Reply
from leveret.transport import NodeId

BEATS_MAX = 2
"""Beats without an answer, after which a heartbeat is an append again: it says all there is."""

APPEND_AGAIN_BEATS = 10
"""Heartbeats after which one is an append again, though earlier ones are still under way: should
the follower have dropped these, its answer shows it."""


class Follower:
    """What the leader of one term knows about one follower.

    position: the last index sent on this connection.
    sequence: of the last append; it grows for ever, over connections and terms.
    reset_sequence: resets for appends up to this one are void.
    in_flight: sequence and bytes of appends not yet answered.
    match_index: what the follower acknowledged.
    is_lost: it lacks what is trimmed here, and gets nothing until it has installed a snapshot.
    commit_index, safe_index: what it was told last.
    awaits_index: until this is committed somebody there waits to hear of it.
    asked_index, held_index, early_index: up to which entry the leader has asked it, it holds the
        log in memory, and it may apply the log (see `early`).
    heard, heard_s: the last round of beats that it answered, and when it last said anything.
    beats: sent since it said anything.
    beats_in_row: sent since the last append.
    is_vouched_for: its node beats for it (see `vouching`).
    """

    __slots__ = (
        "_first",
        "asked_index",
        "awaits_index",
        "beats",
        "beats_in_row",
        "commit_index",
        "early_index",
        "heard",
        "heard_s",
        "held_index",
        "in_flight",
        "in_flight_bytes",
        "is_lost",
        "is_vouched_for",
        "match_index",
        "position",
        "reset_sequence",
        "safe_index",
        "sent_s",
        "sequence",
    )

    def __init__(self, last_index: int, now_s: float) -> None:
        self.sequence = 0
        self.is_vouched_for = False
        self.begin(last_index, now_s)

    def begin(self, last_index: int, now_s: float) -> None:
        """Lead it from now on: nothing that was learnt before counts.

        last_index: where the log ends. Perhaps the follower has all of it.
        """
        self._first = last_index
        self.match_index = 0
        # Nobody knows who waits for what earlier leaders appended.
        self.awaits_index = last_index
        self.is_lost = False
        self.heard = 0
        self.heard_s = now_s
        self.reconnect()

    def reconnect(self) -> None:
        """A new connection: what was in flight is gone."""
        self.sent_s = float("-inf")
        self.commit_index = self.safe_index = -1
        self.beats = self.beats_in_row = 0
        self.go_on(self.match_index or self._first)

    def go_on(self, index: int) -> None:
        """Send the log behind `index`, whatever was under way."""
        self.position = index
        self.asked_index = self.held_index = self.early_index = 0
        self.reset_sequence = self.sequence
        self.in_flight: deque[tuple[int, int]] = deque()
        self.in_flight_bytes = 0

    def awaits(self, index: int) -> bool:
        """Note that somebody there waits for the commit of `index`; whether it is to be told now.

        Everybody else hears of a commit with the next entry or heartbeat: telling all at once
        would be a third of all messages.
        """
        self.awaits_index = max(self.awaits_index, index)
        return self.commit_index < index

    def must_hear(self, commit_index: int) -> bool:
        """Whether somebody there waits for a commit that it was not told of."""
        return commit_index != self.commit_index < self.awaits_index

    def hears_early(self, index: int) -> bool:
        """Return whether to send it `ApplyEarly` for `index`; if so, count that as sent."""
        if max(self.early_index, self.commit_index) >= min(index, self.awaits_index):
            return False
        self.early_index = index
        if self.awaits_index <= index:
            self.awaits_index = 0  # the commit can come with the next entry
        return True

    def knows(self, last_index: int, commit_index: int, safe_index: int) -> bool:
        """Whether it was told all this, has acknowledged the log, and answers."""
        return (
            self.match_index == last_index == self.position
            and self.commit_index == commit_index
            and self.safe_index == safe_index
            and self.beats < BEATS_MAX
        )

    def is_taking(self) -> bool:
        """Whether it answers, and is busy with what it was sent: perhaps large, perhaps slow."""
        return (
            bool(self.in_flight)
            and self.beats < BEATS_MAX
            and self.beats_in_row < APPEND_AGAIN_BEATS
        )

    def appended(
        self, position: int, commit_index: int, safe_index: int, now_s: float, size: int
    ) -> None:
        """An append was sent, with so many bytes of entries; the log is sent up to `position`."""
        self.sequence += 1
        if size:
            self.in_flight.append((self.sequence, size))
            self.in_flight_bytes += size
        self.position = position
        self.commit_index, self.safe_index = commit_index, safe_index
        self.sent_s = now_s
        self.beats_in_row = 0

    def spoke(self, now_s: float) -> None:
        """It said something that shows that it follows in this term."""
        self.heard_s = now_s
        self.beats = 0

    def answered(self, sequence: int, now_s: float) -> None:
        """It has answered the appends up to `sequence`."""
        self.spoke(now_s)
        while self.in_flight and self.in_flight[0][0] <= sequence:
            self.in_flight_bytes -= self.in_flight.popleft()[1]


class LastReply:
    """The last reply that a follower gave.

    often_s: how often one that says nothing new is given all the same: it is a sign of life.
    """

    def __init__(self, often_s: float) -> None:
        self._often_s = often_s
        self._content: tuple[NodeId, int, int] | None = None
        self._at_s = 0.0

    def forget(self) -> None:
        """Nobody is known to have heard it."""
        self._content = None

    def is_news(self, leader: NodeId, reply: Reply, now_s: float) -> bool:
        """Whether the leader must hear a reply: not each time that it tells a commit index."""
        content = (leader, reply.term, reply.next_index)
        is_old = reply.is_success and not reply.is_reset and content == self._content
        if is_old and now_s - self._at_s < self._often_s:
            return False
        self._content, self._at_s = content, now_s
        return True
