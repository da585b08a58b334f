"""Exactly-once submission: what a submitter keeps, what the leader admits, what all replicate.

A node gathers commands to batches and numbers them 1, 2, 3 … within its boot. It keeps each one
until it has applied it itself, and sends it as often as needed. The replicated table holds the
last applied number of each node's newest boot; at apply it drops repeats and whatever leaves a
gap. The leader looks ahead in the same way, so that hardly anything is dropped at apply.

So a command is applied once however often its batch is sent, in the order of submission, and
nobody has to find out what became of an entry whose leader fell.

Pure: no clock but the one given, no network.
"""

from __future__ import annotations

import enum
import struct
from collections import deque
from collections.abc import Callable

from leveret.consensus.durability import Durability
from leveret.consensus.entries import (
    BATCH_HEAD_SIZE,
    BATCHES_MAX,
    COMMAND_HEAD_SIZE,
    Batch,
    encode_commands,
    new_batch,
)
from leveret.consensus.errors import BadSnapshot
from leveret.consensus.raft import early
from leveret.transport import NodeId

BATCH_BYTES_MAX = 1024 * 1024
"""Commands of one batch, unless a single one is larger."""

SLOW_BYTES_PER_S = 4 * 1024 * 1024
"""What a busy cluster carries all the same: what is large may take so long until it is applied.
Sent again meanwhile, it would queue behind itself and never come to an end."""

SEND_BYTES_MAX = 16 * 1024 * 1024
"""Batches sent at once, unless a single one is larger."""

BATCHES_IN_FLIGHT_MAX = 8
"""Batches of one node sent and not yet applied; with the size of a batch it bounds what a leader
holds for each node."""

GATHER_BYTES = 64 * 1024
"""A batch of this size waits for no others."""

WORTH_BYTES = (0, 2 * 1024, 8 * 1024)
"""What a batch, or an entry, must hold to go while none, one or two are under way, and while more
are `GATHER_BYTES`: it costs every member the same whether it is full or not. With messages that
come one by one, 1,000 a second, that is a quarter less time to a confirm."""

Done = Callable[[object], None]


def _worth_bytes(under_way: int) -> int:
    return WORTH_BYTES[under_way] if under_way < len(WORTH_BYTES) else GATHER_BYTES


class Unknown(enum.Enum):
    """The reply to a command that was applied while this node was away.

    A snapshot brought its effect, and the replies are with those who applied it. It is certain
    that the command was applied, once.
    """

    REPLY = "unknown"


_COUNT = struct.Struct("<H")
_SESSION = struct.Struct("<HQQ")


class SessionTable:
    """The replicated part: for each node its newest boot and last applied batch."""

    def __init__(self) -> None:
        self._last: dict[NodeId, tuple[int, int]] = {}

    def position(self, node: NodeId) -> tuple[int, int]:
        """Return boot and last sequence of a node; (0, 0) for one never seen."""
        return self._last.get(node, (0, 0))

    def admit(self, batch: Batch) -> bool:
        """Whether to apply a batch: the next of the newest boot, or the first of a newer one."""
        boot, last = self._last.get(batch.node, (0, 0))
        if batch.boot > boot:
            last = 0
        if batch.boot < boot or batch.sequence != last + 1:
            return False
        self._last[batch.node] = batch.boot, batch.sequence
        return True

    def skip_to(self, batch: Batch) -> None:
        """Take the batches before this one for applied, because they are lost."""
        before = batch.boot, batch.sequence - 1
        self._last[batch.node] = max(self.position(batch.node), before)

    def encode(self) -> bytes:
        """Return the table for a snapshot."""
        rows = [_SESSION.pack(node, *last) for node, last in sorted(self._last.items())]
        return b"".join((_COUNT.pack(len(rows)), *rows))

    @classmethod
    def decode(cls, data: bytes, offset: int) -> tuple[SessionTable, int]:
        """Return the table at `offset` and the offset after it.

        Raises:
            BadSnapshot: `data` ends within it.
        """
        table = cls()
        try:
            (count,) = _COUNT.unpack_from(data, offset)
            offset += _COUNT.size
            for _ in range(count):
                node, boot, sequence = _SESSION.unpack_from(data, offset)
                table._last[NodeId(node)] = boot, sequence
                offset += _SESSION.size
        except struct.error as error:
            raise BadSnapshot("the snapshot's list of sessions is incomplete") from error
        return table, offset


class Admission(enum.Enum):
    """What became of a batch at the leader."""

    TAKEN = "taken"
    REPEAT = "repeat"
    GAP = "gap"


class Intake:
    """The leader's part: batches admitted and not yet in an entry. Lost with the leadership.

    What is in the leader's log of this term is applied in order or not at all, so it suffices to
    look at what was admitted in this term; before that the table is exact, because a leader
    admits nothing until it has applied all earlier terms.
    """

    def __init__(self) -> None:
        self._next: dict[NodeId, tuple[int, int]] = {}
        self._batches: deque[Batch] = deque()
        self.size_bytes = 0

    def clear(self) -> None:
        """Forget everything: leadership was lost or won."""
        self._next.clear()
        self._batches.clear()
        self.size_bytes = 0

    def next(self, node: NodeId, table: SessionTable) -> tuple[int, int]:
        """Return boot and sequence of the batch that would be taken next from a node."""
        boot, last = table.position(node)
        return self._next.get(node, (boot, last + 1))

    def offer(self, batch: Batch, table: SessionTable) -> Admission:
        """Take a batch if it is the next one of its node."""
        boot, expected = self.next(batch.node, table)
        if batch.boot > boot:
            expected = 1
        elif batch.boot < boot:
            return Admission.REPEAT
        if batch.sequence != expected:
            return Admission.REPEAT if batch.sequence < expected else Admission.GAP
        self._next[batch.node] = batch.boot, expected + 1
        self._batches.append(batch)
        self.size_bytes += len(batch.body) + BATCH_HEAD_SIZE
        return Admission.TAKEN

    def is_worth_an_entry(self, under_way: int) -> bool:
        """Whether to make an entry now, while so many are under way."""
        return not under_way or self.size_bytes >= _worth_bytes(under_way)

    def take(self) -> list[Batch]:
        """Take batches for one entry: up to `BATCH_BYTES_MAX`, but at least one if any."""
        taken: list[Batch] = []
        size = 0
        while self._batches and len(taken) < BATCHES_MAX:
            more = len(self._batches[0].body) + BATCH_HEAD_SIZE
            if taken and size + more > BATCH_BYTES_MAX:
                break
            taken.append(self._batches.popleft())
            size += more
        self.size_bytes -= size
        return taken


class _Pending:
    __slots__ = ("batch", "done", "size")

    def __init__(self, batch: Batch, done: list[Done], size: int) -> None:
        self.batch, self.done, self.size = batch, done, size


class Outbox:
    """The submitter's part: commands on their way, until this node has applied them.

    boot: of this node.
    pending_bytes: commands not yet applied, headers included.
    is_alone: whether no other node has a say: then a batch waits for one sync and nothing else, and
        while it does a second one would be no sooner.
    waits_for_idle_disk: whether all commands that weren't sent yet wait for a running sync to end.
    """

    def __init__(self, node: NodeId, boot: int) -> None:
        self._node = node
        self.boot = boot
        self._needs = 1
        self._open: deque[tuple[bytes, Done, bool]] = deque()
        self._open_bytes = 0
        self._is_urgent = False
        # Invariant: contiguous sequences; those up to `_sent` went to the present leader.
        self._pending: deque[_Pending] = deque()
        self._uncommitted: deque[tuple[int, _Pending]] = deque()
        """Batches that were applied early, each with the entry after whose commit it is safe."""
        self._last_sequence = 0
        self._sent = 0
        self._progress_s = 0.0
        self.pending_bytes = 0
        self.is_alone = False
        self.waits_for_idle_disk = True

    def add(
        self,
        command: bytes,
        done: Done,
        durability: Durability = Durability.SYNCED,
        needs: int = 1,
    ) -> None:
        """Keep a command; it goes with the next batch, which one that is urgent calls for.

        needs: the format that it takes, and from now on all that follows, as formats never go back.
        """
        self._needs = max(self._needs, needs)
        self._is_urgent |= not durability.waits_for_batch
        self.waits_for_idle_disk &= durability.waits_for_idle_disk
        is_early = not durability.waits_for_sync and needs >= early.FORMAT
        self._open.append((command, done, is_early))
        size = len(command) + COMMAND_HEAD_SIZE
        self._open_bytes += size
        self.pending_bytes += size

    def tick(self, now_s: float, stall_s: float) -> None:
        """Let go what waits for company, and send again what was sent and of which nothing comes.

        stall_s: how long nothing may be applied, besides the time that large batches take.
        """
        self._is_urgent = bool(self._open)
        under_way = self.pending_bytes - self._open_bytes
        if self._pending and now_s - self._progress_s > stall_s + under_way / SLOW_BYTES_PER_S:
            self.rewind()

    @property
    def is_empty(self) -> bool:
        """Whether nothing is on its way, or waits to be."""
        return not (self._open or self._pending or self._uncommitted)

    @property
    def has_unsent(self) -> bool:
        """Whether there is something for `to_send` to give, now or once less is under way."""
        return (
            self._is_urgent or self._open_bytes >= GATHER_BYTES or self._sent < self._last_sequence
        )

    def rewind(self, sequence: int = 0) -> None:
        """Send again from `sequence` on, or everything that is not applied."""
        self._sent = max(sequence - 1, self._last_sequence - len(self._pending))
        self._sent = min(self._sent, self._last_sequence)

    def to_send(self, now_s: float) -> list[Batch]:
        """Give the batches to send to the leader now, and count them as sent.

        Those beyond `SEND_BYTES_MAX` come with the next call.
        """
        while self._open and self.may_send:
            if not self._pending:
                self._progress_s = now_s
            self._seal()
        if self._sent == self._last_sequence - 1:  # the newest one is left, most often
            self._sent += 1
            if len(self._pending) == 1:
                self._progress_s = now_s
            return [self._pending[-1].batch]
        first = self._last_sequence - len(self._pending)
        batches: list[Batch] = []
        size = 0
        for pending in self._pending:
            if pending.batch.sequence > self._sent and size < SEND_BYTES_MAX:
                batches.append(pending.batch)
                size += pending.size
        if batches and self._sent <= first:
            self._progress_s = now_s
        if batches:
            self._sent = batches[-1].sequence
        return batches

    @property
    def may_send(self) -> bool:
        """Whether a batch could be made now."""
        if not self._open or len(self._pending) >= BATCHES_IN_FLIGHT_MAX:
            return False
        if self._open_bytes >= GATHER_BYTES:
            return True
        if not self._is_urgent or (self.is_alone and self._pending):
            return False
        return not self._pending or self._open_bytes >= _worth_bytes(len(self._pending))

    def seal(self) -> None:
        """Make batches of all there is, whatever is under way."""
        while self._open:
            self._seal()

    def _seal(self) -> None:
        commands: list[bytes] = []
        done: list[Done] = []
        size, is_early = 0, True
        while self._open:
            command, then, may_be_early = self._open[0]
            more = len(command) + COMMAND_HEAD_SIZE
            if commands and size + more > BATCH_BYTES_MAX:
                break
            self._open.popleft()
            commands.append(command)
            done.append(then)
            is_early &= may_be_early
            size += more
        self._open_bytes -= size
        self._is_urgent &= bool(self._open)
        self._last_sequence += 1
        body = encode_commands(commands)
        origin = self._node, self.boot, self._last_sequence
        batch = new_batch((*origin, len(commands), body, self._needs, is_early))
        self._pending.append(_Pending(batch, done, size))

    def applied(self, sequence: int, now_s: float, early_index: int = 0) -> list[Done]:
        """Drop the oldest batch, which is applied now; return whom to tell.

        Nobody, if the leader has told the outcome before this node applied it.

        early_index: if it was applied early, it is kept until this entry is committed.
        """
        if not self._pending or self._pending[0].batch.sequence > sequence:
            return []
        pending = self._pending.popleft()
        assert pending.batch.sequence == sequence, "applied out of order"
        self._sent = max(self._sent, sequence)
        self._progress_s = now_s
        self.pending_bytes -= pending.size
        if early_index:
            self._uncommitted.append((early_index, _Pending(pending.batch, [], pending.size)))
        else:
            self._uncommitted.clear()
        return pending.done

    def committed(self, index: int) -> None:
        """Drop the batches that were applied early and are committed by now."""
        while self._uncommitted and self._uncommitted[0][0] <= index:
            self._uncommitted.popleft()

    def take_back(self) -> None:
        """Send the batches that were applied early again, since the log may have lost them."""
        while self._uncommitted:
            _, pending = self._uncommitted.pop()
            self._pending.appendleft(pending)
            self.pending_bytes += pending.size
        self.rewind()

    def skipped(self, boot: int, sequence: int, now_s: float) -> list[Done]:
        """Drop the batches of `boot` up to `sequence`, applied elsewhere; return whom to tell."""
        done: list[Done] = []
        while boot == self.boot and self._pending and self._pending[0].batch.sequence <= sequence:
            done += self.applied(self._pending[0].batch.sequence, now_s)
        return done
