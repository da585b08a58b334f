"""What every member of a group computes from its log: the machine's state, the sessions, the time.

A command at which the machine raises is put aside: nothing of it remains in the state, and the
group goes on behind it. What it did half is undone by computing the state again, from the last
snapshot and the log. A machine is pure, so every member puts the same command aside, also one that
starts again or comes later.
"""

from __future__ import annotations

import logging
from array import array
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, Protocol

from leveret.consensus.entries import CONFIGURATION, NO_OP, decode_entry, split_commands, unseal
from leveret.consensus.errors import SafetyViolation
from leveret.consensus.formats import Formats
from leveret.consensus.membership import Configuration
from leveret.consensus.state.manifest import Manifest
from leveret.consensus.state.sessions import BATCHES_IN_FLIGHT_MAX, SessionTable
from leveret.storage import GroupLog, Snapshot
from leveret.transport import NodeId

log = logging.getLogger(__name__)

ENTRIES_DUE = 1 << 32
"""More than any configuration lets pass without a snapshot: the next command that is put aside has
less to be computed again."""

Answer = tuple[int, int, list[object]]
"""Boot and sequence of a batch, and the replies to its commands."""


class PutAside(NamedTuple):
    """A command that no member carried out, since the machine raises at it."""

    group: int
    entry: int
    offset: int
    """Where it begins in the entry."""
    command: bytes
    reason: str


class _Step(NamedTuple):
    """A command on its way to the machine; an empty one only marks a place."""

    entry: int
    stamp_ms: int
    command: bytes | memoryview
    offset: int


class Applied:
    """The replicated state of one group on one node.

    newest: gives the last snapshot that was saved.
    put_aside: told of each command that is.
    """

    def __init__(
        self,
        group: int,
        machine: Machine,
        *,
        node: NodeId,
        boot: int,
        log: GroupLog,
        newest: Callable[[], Snapshot | None],
        formats: Formats,
        put_aside: Callable[[PutAside], None],
    ) -> None:
        self.sessions = SessionTable()
        self.stamp_ms = 0
        """Of the last entry."""
        self.entries = self.size_bytes = 0
        """What was applied since the last snapshot was taken."""
        self.is_computed_again = False
        """Until whoever looks at it has begun anew with the machine's state."""
        self._group = group
        self._machine = machine
        self._node = node
        self._boot = boot
        self._log = log
        self._newest = newest
        self._formats = formats
        self._tell_put_aside = put_aside
        self._empty = machine.snapshot()
        self._aside: set[tuple[int, int]] = set()
        """Entry and offset of the commands that are passed over."""
        self.completed: list[tuple[int, list[object]]] = []
        """This node's batches that were applied since it was taken, and their replies."""
        self.answers: defaultdict[NodeId, deque[Answer]] = defaultdict(
            lambda: deque(maxlen=BATCHES_IN_FLIGHT_MAX)
        )
        """The replies to what other nodes submitted last."""

    def take_completed(self) -> list[tuple[int, list[object]]]:
        """Return `completed`, and begin it anew."""
        completed, self.completed = self.completed, []
        return completed

    def apply(self, index: int, payload: memoryview) -> None:
        """Apply an entry.

        Raises:
            NewerFormat: this program does not know how.
            SafetyViolation: this node has started again since.
        """
        stamp_ms, batches = decode_entry(payload, newest=self._formats.newest)
        self.stamp_ms = stamp_ms = max(stamp_ms, self.stamp_ms)
        self.entries += 1
        self.size_bytes += len(payload)
        for batch, at in batches:
            if batch.node == self._node and batch.boot > self._boot:
                raise SafetyViolation(
                    f"the data folder of node {self._node} is out of date; perhaps it was copied "
                    "from a back-up. Replace it with the node's latest data folder, or with an "
                    "empty one"
                )
            if not self.sessions.admit(batch):
                continue
            replies: list[object] = []
            for command, offset in split_commands(batch):
                step = _Step(index, stamp_ms, command, at + offset)
                replies.append(self._carry_out(step) if command else None)
            if batch.node != self._node:
                self.answers[batch.node].append((batch.boot, batch.sequence, replies))
            elif batch.boot == self._boot:
                self.completed.append((batch.sequence, replies))

    def _carry_out(self, step: _Step) -> object:
        try:
            return self._machine.apply(*step)
        except (MemoryError, RecursionError):
            raise  # of this process, not of the command: the next start may have more
        except Exception as error:
            log.exception(
                "skipped a command in the Raft log, because it causes an error on every node; "
                "please report the stack trace",
                extra={"group": self._group, "entry": step.entry, "offset": step.offset},
            )
            reason = f"{type(error).__name__}: {error}"
            self._aside.add((step.entry, step.offset))
            self._compute_again(step)
            self._tell_put_aside(
                PutAside(self._group, step.entry, step.offset, bytes(step.command), reason)
            )
            return self._machine.refusal

    def _compute_again(self, until: _Step) -> None:
        """Give the machine the state that it had before `until`."""
        snapshot = self._newest()
        manifest = None if snapshot is None else Manifest.decode(snapshot.state)
        self._machine.restore(self._empty if manifest is None else manifest.machine)
        for step in self._steps(1 if snapshot is None else snapshot.index, manifest, until.entry):
            if (step.entry, step.offset) == (until.entry, until.offset):
                break
            if (step.entry, step.offset) not in self._aside:
                self._machine.apply(*step)
        # What followed from these commands was seen before: it is the state that counts.
        self._machine.restore(self._machine.snapshot())
        self.is_computed_again = True
        self.entries = ENTRIES_DUE

    def _steps(self, after: int, manifest: Manifest | None, last: int) -> Iterator[_Step]:
        """Yield the commands of the log behind `after` as they came to the machine."""
        sessions = SessionTable() if manifest is None else manifest.sessions
        newest_ms = 0 if manifest is None else manifest.stamp_ms
        for index in range(after + 1, last + 1):
            sealed = self._log.command_at(index)
            payload = bytes(unseal(sealed))
            if sealed == NO_OP or payload.startswith(CONFIGURATION):
                continue
            stamp_ms, batches = decode_entry(payload, newest=self._formats.newest)
            newest_ms = max(newest_ms, stamp_ms)
            for batch, at in batches:
                if sessions.admit(batch):
                    for command, offset in split_commands(batch):
                        if command:
                            yield _Step(index, newest_ms, command, at + offset)

    def manifest(self, configuration: Configuration) -> Manifest:
        """Return the state for a snapshot, which counts as taken."""
        self.entries = self.size_bytes = 0
        return Manifest(
            self.stamp_ms,
            configuration,
            self.sessions,
            array("Q", self._machine.live_entries()),
            self._machine.snapshot(),
        )

    def forget(self) -> None:
        """Become what a new member is, before its first entry."""
        self.stamp_ms = self.entries = self.size_bytes = 0
        self.sessions = SessionTable()
        self.answers.clear()
        self.completed.clear()
        self._machine.restore(self._empty)

    def restore(self, manifest: Manifest) -> None:
        """Become the state of a snapshot."""
        self.stamp_ms = manifest.stamp_ms
        self.sessions = manifest.sessions
        self._machine.restore(manifest.machine)


class Machine(Protocol):
    """State that every member computes from the same entries.

    Total: any command gives a reply, a wrong one too. One at which it raises all the same is put
    aside by every member (see `applying`).
    Pure: no clock (time is the leader's stamp in the entry), no randomness, no I/O.
    """

    @property
    def refusal(self) -> object:
        """The reply to a command that was put aside."""
        ...

    def apply(self, index: int, stamp_ms: int, command: bytes | memoryview, offset: int) -> object:
        """Apply one command and return the reply for its submitter.

        index: of the log entry that holds the command.
        stamp_ms: the leader's wall clock, never less than an earlier entry's.
        command: may be a view of the entry, so copy what the state keeps of it.
        offset: where the command begins in `Group.entry(index)`, in bytes.
        """
        ...

    def snapshot(self) -> bytes:
        """Return the whole state; called between two entries."""
        ...

    def restore(self, state: bytes) -> None:
        """Replace the whole state by what `snapshot` returned."""
        ...

    def live_entries(self) -> Iterable[int]:
        """Give the indexes of entries whose bytes the state still refers to, ascending."""
        ...
