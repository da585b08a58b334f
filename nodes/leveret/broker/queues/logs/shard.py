"""A shard on this node: the replicated log and machine that its queues share."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Protocol

from leveret.broker.queues.replicated import machine
from leveret.broker.queues.replicated.state import QueueState
from leveret.catalog.model import Model
from leveret.consensus import Configuration, Durability


class ReplicatedGroup(Protocol):
    """What a shard needs of its consensus group."""

    @property
    def leader(self) -> int | None:
        """The leading node, if known."""

    @property
    def is_leader(self) -> bool:
        """Whether this node leads, and has applied all that came before its own term."""

    @property
    def is_visited(self) -> bool:
        """Whether this node has no copy of the group."""

    @property
    def term(self) -> int:
        """The Raft term."""

    @property
    def configuration(self) -> Configuration:
        """The group's members."""

    def submit(
        self,
        command: bytes,
        done: Callable[[object], None],
        durability: Durability = Durability.SYNCED,
    ) -> None:
        """Have the command applied once, in order of submission."""

    def barrier(self, done: Callable[[], None]) -> None:
        """Call `done` when this node has applied all that was committed before the call."""

    def now_ms(self) -> int:
        """Return the time that an entry would be stamped with now."""

    def entry(self, index: int, *, is_passing: bool = False) -> memoryview:
        """Return the content of log entry `index`, which holds something live."""

    def on_role(self, listener: Callable[[], None]) -> None:
        """Call after each change of leadership."""

    def on_applied(self, listener: Callable[[], None]) -> None:
        """Call once after a batch of entries was applied."""


class Shard:
    """The log of all queues that the catalog placed on one group (a `QueueLog` for each)."""

    is_durable = True

    def __init__(
        self,
        group: ReplicatedGroup,
        shard_machine: machine.ShardMachine,
        *,
        applied: Callable[[int, list[machine.Effect]], None],
        role_changed: Callable[[Shard], None],
    ) -> None:
        """Serve queues out of `group`, which drives `shard_machine`.

        applied: told the uid and effects of each queue, on the leader only.
        role_changed: told when the group's leader is another one, or known again.
        """
        self._group = group
        # Called for each message, so without a step between.
        self.now_ms, self.submit = group.now_ms, group.submit
        self._machine = shard_machine
        self._tell_applied = applied
        self._role_changed = role_changed
        self.reign = 0
        """Grows with each change of the group's role on this node, or of its leader."""
        self._watchers: dict[int, dict[Callable[[], None], None]] = {}
        self._watched = shard_machine.queues
        shard_machine.take_effects()  # of the replay at boot: nobody was there to hear them
        group.on_applied(self._applied)
        group.on_role(self._on_role)

    @property
    def leader(self) -> int | None:
        """The leading node, if known."""
        return self._group.leader

    @property
    def is_leader(self) -> bool:
        """Whether this node serves the shard's queues."""
        return self._group.is_leader

    @property
    def term(self) -> int:
        """The group's Raft term."""
        return self._group.term

    @property
    def is_visited(self) -> bool:
        """Whether this node has no copy of the shard: `state` knows no queue then."""
        return self._group.is_visited

    @property
    def replicas(self) -> Collection[int]:
        """The nodes that have a copy of the shard."""
        return self._group.configuration.voters.keys()

    @property
    def grouped(self) -> Collection[int]:
        """The uids of the streams that have groups of consumers."""
        return self._machine.grouped

    def watch(self, uid: int, changed: Callable[[], None]) -> None:
        """Call `changed` when this node's copy of a queue, or the shard's leader, has changed."""
        self._watchers.setdefault(uid, {})[changed] = None

    def unwatch(self, uid: int, changed: Callable[[], None]) -> None:
        """Undo `watch`."""
        del self._watchers[uid][changed]
        if not self._watchers[uid]:
            del self._watchers[uid]

    def _tell_watchers(self, uids: Iterable[int]) -> None:
        for changed in [one for uid in uids for one in self._watchers.get(uid, ())]:
            changed()

    def state(self, uid: int) -> QueueState | None:
        """Return this node's copy of a queue's state; None before its first message."""
        return self._machine.queues.get(uid)

    @property
    def messages(self) -> int:
        """How many messages its queues hold.  Costs a step a queue."""
        return sum(state.live for state in self._machine.queues.values())

    def barrier(self, done: Callable[[], None]) -> None:
        """Call `done` when this node has applied all that was committed before the call."""
        self._group.barrier(done)

    def read(self, entry: int, *, is_passing: bool = False) -> memoryview:
        """Return the content of log entry `entry`. is_passing: don't keep it in the cache."""
        return self._group.entry(entry, is_passing=is_passing)

    def drop(self, uid: int) -> None:
        """Remove a queue that the catalog no longer has; the leader's task."""
        if self.is_leader:
            self.submit(machine.drop(uid), _nothing)

    def sweep(self, model: Model) -> None:
        """Drop what the catalog deleted while this shard had no leader to hear of it."""
        if self.is_leader:
            for uid in list(self._machine.queues):
                # A uid that the local model has not reached yet is a new queue, not an old one.
                if uid < model.uid_next and model.queue_by_uid(uid) is None:
                    self.drop(uid)

    def _on_role(self) -> None:
        self.reign += 1
        self._role_changed(self)
        self._tell_watchers(self._watchers)

    def _applied(self) -> None:
        effects = self._machine.take_effects()
        if self._watchers:
            # A snapshot from the leader replaces the queues without any effects.
            is_replaced = self._watched is not self._machine.queues
            self._watched = self._machine.queues
            changed = self._watchers if is_replaced else dict.fromkeys(one.uid for one in effects)
            self._tell_watchers(changed)
        if not effects or not self._group.is_leader:
            return
        by_queue: dict[int, list[machine.Effect]] = {}
        for effect in effects:
            by_queue.setdefault(effect.uid, []).append(effect)
        for uid, of_queue in by_queue.items():
            self._tell_applied(uid, of_queue)


def _nothing(_: object) -> None:
    pass
