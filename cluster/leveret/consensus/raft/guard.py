"""Everything between the wire and PySyncObj's core: it makes the core safe and fast from outside.

The guard is the core's transport. It decides what the core gets to hear and what leaves the
node, and when; it never touches the core's state. What a leader sends to its followers is
`replication`; whom a member heeds and counts is `links`. Each closure is a method of its own, named
in the table, so that a test can switch it off and show that its scenario then fails.

| Hole of the core                                            | Closed by                       |
|-------------------------------------------------------------|---------------------------------|
| votes and acknowledgements leave before they are durable    | `_hold`, `take`                 |
| the leader counts itself before it is durable               | `core`: `_committable`          |
| H1 receiver: an old append truncates what it already had    | `_without_known`                |
| H1 sender: a delayed reset rewinds the send position again  | `replication`: `_is_fresh`      |
| H5: acknowledgements carry no term                          | `replication`: `_is_of_term`    |
| H5: votes are counted twice                                 | `_is_first_vote`                |
| nobody tells a stale leader                                 | `Stale`, `_raise_term`          |
| H9: the log is searched back one entry a round trip         | `_conflict_start`               |
| an isolated node unseats a leader                           | `elections`, `_is_sticky`       |
| H4: a snapshot commits without a log match                  | `replication`: `_offer`         |
| H6: members change without a rule                           | `reconfigure`, `membership`     |
| a member that lost its disk votes again                     | `links`: `_counts`, `may_vote`  |
| a data folder is back that was replaced                     | `links`: `_is_replaced`         |
| entries that unpickle to anything                           | `messages.parse`                |

The core's messages are the dicts of `syncobj.py` 0.3.17; ours are those of `messages`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Protocol

from pysyncobj.transport import Transport

from leveret.consensus.config import EngineConfig
from leveret.consensus.errors import SafetyViolation
from leveret.consensus.membership import Configuration
from leveret.consensus.messages import (
    Append,
    Beat,
    Heard,
    Installed,
    Message,
    Offer,
    PreVote,
    PreVoteRequest,
    Reply,
    Stale,
    TimeoutNow,
    Vote,
    VoteRequest,
)
from leveret.consensus.raft.core import CoreEntry, CoreMessage, CoreNode, SyncObj
from leveret.consensus.raft.elections import Elections
from leveret.consensus.raft.followers import Follower, LastReply
from leveret.consensus.raft.links import Links
from leveret.consensus.raft.replication import Replication
from leveret.storage import GroupLog
from leveret.transport import NodeId


class Durability(Protocol):
    """How far the node's journal is on disk, as `storage.Journal` counts it.

    Invariant: 0 <= durable <= appended; both only grow.
    """

    @property
    def appended(self) -> int: ...
    @property
    def durable(self) -> int: ...


class Guard(Transport):  # type: ignore[misc]  # the base class is untyped
    """The core's transport. Only it and its `replication` call the core's message handler.

    links: who is linked, and who counts.
    replication: what this member does for the others while it leads.
    """

    core: SyncObj

    ready = True  # the core asks twice a tick

    links_class, replication_class = Links, Replication
    """Others only to show what they are for."""

    def __init__(
        self,
        *,
        node: NodeId,
        incarnation: int,
        log: GroupLog,
        durability: Durability,
        elections: Elections,
        config: EngineConfig,
        is_congested: Callable[[NodeId], bool],
    ) -> None:
        super().__init__(None, None, [])
        self._node = node
        self._log = log
        self._durability = durability
        self._elections = elections
        self._outgoing: list[tuple[NodeId, Message]] = []
        self.held: deque[tuple[int, NodeId, Message]] = deque()
        """Promises, and the count of journal records that must be durable before they leave."""
        self._votes: set[tuple[NodeId, int]] = set()
        # While the core handles an append: its sequence number (0 if there is nothing to answer),
        # and the end of what was known of it.
        self._replying_to = 0
        self._matched: int | None = None
        self._last_reply = LastReply(config.heartbeat_s / 2)
        self.links = self.links_class(node, incarnation)
        self.replication = self.replication_class(
            node, self.links, log, self._outgoing, config=config, is_congested=is_congested
        )

    def attach(self, core: SyncObj) -> None:
        """Take the core that was built with this transport; before anything else."""
        self.core = self.replication.core = core

    # Who counts.

    def reconfigure(self, configuration: Configuration) -> None:
        """Have the core count the voters of `configuration`, and all its members get the log."""
        old, followers = self.links.configuration, self.replication.followers
        self.links.reconfigure(configuration)
        for peer in sorted({*old.nodes, *configuration.nodes} - {self._node}):
            incarnation = configuration.incarnation(peer)
            if incarnation != old.incarnation(peer):
                followers.pop(peer, None)
            if incarnation is not None and peer not in followers:
                followers[peer] = Follower(self._log.last_index, self.core.now_s)
            before, after = old.voters.get(peer), configuration.voters.get(peer)
            if before != after:
                if before is not None:
                    self.core.drop_voter(peer)
                if after is not None:
                    self.core.add_voter(peer)
                    self.replication.count(peer)  # of which it has forgotten, or heard, nothing

    # From the core to the wire.

    def send(self, node: CoreNode, message: CoreMessage) -> None:
        """Take a message of the core, in the middle of its handlers: hold ours back, or drop it."""
        peer = NodeId(int(node))
        if peer not in self.links.up:
            return
        match message["type"]:
            case "next_node_idx":
                self._answer(peer, message)
            case "request_vote":
                last = message["last_log_index"], message["last_log_term"]
                self._hold(peer, VoteRequest(message["term"], *last, self._elections.is_transfer))
            case "response_vote":
                self._hold(peer, Vote(message["term"]))
            case kind:
                raise AssertionError(f"the Raft core sent an unexpected message: {kind!r}")

    def _hold(self, peer: NodeId, message: Message) -> None:
        """Keep a promise back until all that it promises is durable (hole D)."""
        self.held.append((self._durability.appended, peer, message))

    def tell(self, peer: NodeId, message: Message) -> None:
        """Send what promises nothing."""
        self._outgoing.append((peer, message))

    def take(self) -> list[tuple[NodeId, Message]]:
        """Take what may leave now, with the promises that are durable by now."""
        held, durable = self.held, self._durability.durable
        while held and held[0][0] <= durable:
            _, peer, message = held.popleft()
            if peer in self.links.up:
                self._outgoing.append((peer, message))
        if not self._outgoing:
            return []
        taken = self._outgoing[:]
        self._outgoing.clear()
        return taken

    def _answer(self, peer: NodeId, message: CoreMessage) -> None:
        """Answer an append as the core says, but for what is known better."""
        if not self._replying_to:
            return
        next_index, is_reset = message["next_node_idx"], message["reset"]
        if self._matched is not None:
            next_index = self._matched + 1
        elif is_reset and next_index <= self._log.last_index:
            next_index = self._conflict_start(next_index)
        reply = Reply(self.core.term, self._replying_to, next_index, message["success"], is_reset)
        if self._last_reply.is_news(peer, reply, self.core.now_s):
            self._hold(peer, reply)

    def _conflict_start(self, index: int) -> int:
        """Return the first index of the conflicting entry's term, but what is committed stays (H9).

        Raises:
            SafetyViolation: the leader contradicts a committed entry.
        """
        log, commit = self._log, self.core.commit_index
        if index <= commit:
            raise SafetyViolation(
                f"the leader and this node have different log entries at index {index}, "
                "although this entry is committed; please report this"
            )
        floor, term = max(commit, log.first_index), log.term_at(index)
        while index - 1 > floor and log.term_at(index - 1) == term:
            index -= 1
        return index

    # From the wire to the core.

    def connected(self, peer: NodeId, incarnation: int) -> None:
        self.links.connected(peer, incarnation)
        self._last_reply.forget()
        if peer in self.links.members:
            self.replication.connected(peer)

    def disconnected(self, peer: NodeId) -> None:
        self.links.disconnected(peer)
        if self.core.leader == peer:
            self._elections.leader_unreachable(self.core.now_s)

    def receive(self, peer: NodeId, message: Message) -> None:
        """Give one message of a peer to the core, mended, or answer or drop it.

        Raises:
            SafetyViolation: it contradicts what is committed here, or there are two leaders.
        """
        if peer not in self.links.heard:
            return
        core = self.core
        match message:
            case Append():
                self._receive_append(peer, message)
            case Reply(term):
                if term > core.term:
                    self._raise_term(peer, term)
                self.replication.receive_reply(peer, message)
            case VoteRequest():
                self._receive_vote_request(peer, message)
            case Vote(term):
                is_counted = term == core.term and self.links.counts_vote_of(peer)
                if is_counted and self._is_first_vote(peer, term):
                    core.receive(peer, {"type": "response_vote", "term": term})
            case PreVoteRequest():
                self._receive_pre_vote_request(peer, message)
            case PreVote(term, is_granted, current_term):
                if current_term > core.term:
                    self._raise_term(peer, current_term)
                elif (
                    is_granted
                    # A round begun as a candidate may be answered when that term is won already.
                    and not core.is_leader
                    and term == core.term + 1
                    and self.links.counts_vote_of(peer)
                    and self._elections.agreed(peer, term)
                ):
                    self.stand()
            case Beat(term):
                # Of one whose appends were lost with a link, nothing: unanswered, it sends another.
                is_known = term < core.term or (term == core.term and core.leader is not None)
                if is_known and self._heeds(peer, term):
                    self._outgoing.append((peer, Heard(*message)))
            case Heard():
                self.replication.receive_heard(peer, message)
            case Stale(term):
                if term > core.term:
                    self._raise_term(peer, term)
            case TimeoutNow(term):
                if term == core.term and peer == core.leader and self.links.has_vote:
                    self._elections.told_to_stand()
                    self.stand()
            case Offer(term):
                self._receive_offer(peer, term)
            case Installed(term, index):
                self.replication.receive_installed(peer, term, index)
            case _:
                raise AssertionError(
                    f"this node cannot handle a Raft message of the type {type(message).__name__}"
                )

    def _raise_term(self, peer: NodeId, term: int) -> None:
        """Make the core step down into a newer term: a vote request that no log can grant."""
        if self.core.is_leader:  # the timer of an idle leader ran out long ago
            self._elections.postpone(self.core.now_s)
        self._request_vote(peer, term, -1, -1)

    def _request_vote(self, peer: NodeId, term: int, last_index: int, last_term: int) -> None:
        request = {"term": term, "last_log_index": last_index, "last_log_term": last_term}
        self.core.receive(CoreNode(peer), {"type": "request_vote", **request})

    def _heeds(self, leader: NodeId, term: int) -> bool:
        """Whether a message of a leader is of no old term. Then it is alive.

        Raises:
            SafetyViolation: another one leads the same term.
        """
        core = self.core
        if term < core.term:
            self._outgoing.append((leader, Stale(core.term)))
            return False
        is_newer_term = term > core.term
        if not is_newer_term and core.leader is not None and core.leader != leader:
            raise SafetyViolation(
                f"nodes {core.leader} and {leader} are both leaders in term {core.term}, "
                "although a term can have only one leader; please report this"
            )
        self._elections.heard(core.now_s, is_newer_term=is_newer_term)
        return True

    def _receive_append(self, peer: NodeId, message: Append) -> None:
        if not self._heeds(peer, message.term):
            return
        replication = self.replication
        replication.safe_index = max(replication.safe_index, message.safe_index)
        previous, previous_term = message.previous_index, message.previous_term
        entries: list[CoreEntry] = []
        for index, (term, command) in enumerate(message.entries, previous + 1):
            entries.append((command, index, term))
        commit = message.commit_index
        known = self._without_known(previous, previous_term, entries)
        if known is not None:
            previous, previous_term, entries, matched = known
            commit = min(commit, matched + len(entries))
            self._matched = None if entries else matched
        self._replying_to = message.sequence
        self._append(peer, message.term, (previous, previous_term), entries, commit)
        self._matched = None

    def _receive_offer(self, peer: NodeId, term: int) -> None:
        """Follow a leader who has trimmed what is needed next: to the core, it appends nothing.

        So a candidate of its term gives up, and this member knows whom to follow meanwhile.
        """
        if self._heeds(peer, term):
            last = self._log.last_index
            self._replying_to = 0
            end = last, self._log.term_at(last)
            self._append(peer, term, end, [], self.core.commit_index)

    def _append(
        self,
        peer: NodeId,
        term: int,
        previous: tuple[int, int],
        entries: list[CoreEntry],
        commit_index: int,
    ) -> None:
        """Have the core append; previous: index and term of the entry before the first."""
        append = {
            "type": "append_entries",
            "term": term,
            "prevLogIdx": previous[0],
            "prevLogTerm": previous[1],
            "entries": entries,
            "commit_index": commit_index,
        }
        self.core.receive(peer, append)

    def _without_known(
        self, previous: int, previous_term: int, entries: list[CoreEntry]
    ) -> tuple[int, int, list[CoreEntry], int] | None:
        """Return what is new of an append, in a form that truncates nothing but conflicts (H1).

        The core deletes whatever it has after `previous`. So what it has already is taken off
        the front; if nothing is left, the append is moved to the end of the log.

        Returns None if the logs do not meet at `previous`: the core refuses. Otherwise the new
        previous index and term, the entries to add, and the index up to which the logs agree.

        Raises:
            SafetyViolation: an entry conflicts with a committed one.
        """
        log, last = self._log, self._log.last_index
        if not log.first_index <= previous <= last or log.term_at(previous) != previous_term:
            return None
        matched, matched_term = previous, previous_term
        for _, index, term in entries:
            if index > last or log.term_at(index) != term:
                break
            matched, matched_term = index, term
        new = entries[matched - previous :]
        if not new:
            return last, matched_term if matched == last else log.term_at(last), [], matched
        if matched < last and matched < self.core.commit_index:
            raise SafetyViolation(
                f"this node and the leader disagree about log entry {matched + 1}, which is "
                "already committed; please report this"
            )
        return matched, matched_term, new, matched

    def _is_first_vote(self, peer: NodeId, term: int) -> bool:
        """Whether this is the peer's first vote in the term; the core counts each one (H5)."""
        self._votes = {vote for vote in self._votes if vote[1] == term}
        if (peer, term) in self._votes:
            return False
        self._votes.add((peer, term))
        return True

    def _receive_vote_request(self, peer: NodeId, message: VoteRequest) -> None:
        if message.term < self.core.term:
            self._outgoing.append((peer, Stale(self.core.term)))
            return
        if not self.links.may_vote() or (not message.is_transfer and self._is_sticky()):
            return
        if message.term > self.core.term:
            # Somebody stands with a majority behind it: give it the time to win.
            self._elections.postpone(self.core.now_s)
        self._request_vote(peer, *message[:3])

    def _is_sticky(self) -> bool:
        """Whether there is a leader to stay with: we are it, or heard it a moment ago."""
        if self.core.is_leader:
            return True
        return self.core.leader is not None and self._elections.hears_leader(self.core.now_s)

    def _receive_pre_vote_request(self, peer: NodeId, message: PreVoteRequest) -> None:
        core, last = self.core, self._log.last_index
        theirs, ours = (message.last_term, message.last_index), (self._log.term_at(last), last)
        is_granted = (
            message.term > core.term
            and self.links.may_vote()
            and not self._is_sticky()
            and not self._elections.is_slow_election(core.now_s)
            and theirs >= ours
            # Of unequal logs one is refused already; of equal ones somebody has to go first.
            and (theirs > ours or self._elections.gives_way(peer, message.term, core.now_s))
        )
        self._outgoing.append((peer, PreVote(message.term, is_granted, core.term)))

    # Elections of our own.

    def tick(self) -> None:
        """Ask around for an election when the time has come."""
        now_s, elections = self.core.now_s, self._elections
        is_syncing = self.core.leader is None and any(
            isinstance(message, Vote | VoteRequest) for _, _, message in self.held
        )
        elections.note_vote_sync(now_s, is_syncing=is_syncing)
        if self.core.is_leader or not self.links.has_vote:
            elections.postpone(now_s)
        elif elections.is_due(now_s):
            term, last = self.core.term + 1, self._log.last_index
            is_majority = elections.ask(now_s, term, self.links.configuration.voters)
            request = PreVoteRequest(term, last, self._log.term_at(last))
            self._outgoing.extend(
                (peer, request) for peer in self.links.up if self.links.counts_vote_of(peer)
            )
            if is_majority:
                self.stand()

    def stand(self) -> None:
        """Make the core stand for election, as if its leader had told it to."""
        self.core.receive(self.core.leader, {"type": "timeout_now", "term": self.core.term})
        self.core.tick()
