"""Where the commands of each queue go from this node: to a shard, or to the queue's home node."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from leveret.broker.queues.protocol import Applied, Apply
from leveret.broker.queues.replicated.machine import GONE, OK, Effect, ShardMachine
from leveret.broker.queues.replicated.state import QueueState
from leveret.broker.queues.seams import QueueLog
from leveret.catalog.model import Queue
from leveret.transport import NodeId, Peers

from .home import AwayLog, HomeLog
from .shard import ReplicatedGroup, Shard


class QueueLogs:
    """See the module."""

    def __init__(
        self,
        *,
        node: int,
        boot: int,
        links: Peers,
        send: Callable[[int, int, Apply | Applied], bool],
        applied: Callable[[int, list[Effect]], None],
        now_ms: Callable[[], int],
    ) -> None:
        """Have no shard yet.

        send: tells a node something about a queue, by its uid.
        applied: told the effects in queues that this node leads.
        """
        self.node = node
        self.boot = boot
        self._links = links
        self._send = send
        self._applied = applied
        self._role_listeners: list[Callable[[int, Shard], None]] = []
        self._now_ms = now_ms
        self.shards: dict[int, Shard] = {}
        self._transient: dict[int, HomeLog | AwayLog] = {}
        """Of queues that somebody here had to do with, by uid."""

    def add_shard(self, number: int, group: ReplicatedGroup, machine: ShardMachine) -> None:
        """Have the queues that the catalog places on shard `number` use `group`."""
        self.shards[number] = Shard(
            group, machine, applied=self._applied, role_changed=partial(self._role_changed, number)
        )

    def on_role(self, listener: Callable[[int, Shard], None]) -> None:
        """Call `listener` with the number of a shard that has another leader, or one again."""
        self._role_listeners.append(listener)

    def _role_changed(self, number: int, shard: Shard) -> None:
        for listener in self._role_listeners:
            listener(number, shard)

    def of(self, queue: Queue) -> QueueLog:
        """Return the queue's log."""
        if queue.shard:
            return self.shards[queue.shard]
        log = self._transient.get(queue.uid)
        if log is None:
            log = self._transient[queue.uid] = self._new(queue)
        return log

    def _new(self, queue: Queue) -> HomeLog | AwayLog:
        if self.is_home(queue):
            return HomeLog(
                queue.uid,
                self.node,
                applied=partial(self._applied, queue.uid),
                now_ms=self._now_ms,
            )
        # Also one of an earlier start of this node, which the catalog is about to delete: it is
        # empty, and whoever was told that it is there would find it gone.
        return AwayLog(
            queue.uid,
            queue.home,
            lambda node, command: self._send(node, queue.uid, command),
            is_up=queue.home in self._links.up,
            is_overdue=lambda: queue.home in self._links.overdue,
        )

    def is_home(self, queue: Queue) -> bool:
        """Whether a transient queue lives here."""
        return (queue.home, queue.boot) == (self.node, self.boot)

    def leads(self, queue: Queue) -> bool:
        """Say whether this node serves a queue's consumers."""
        return self.shards[queue.shard].is_leader if queue.shard else self.is_home(queue)

    def is_led(self, queue: Queue) -> bool:
        """Say whether a replicated queue has a leader, as far as is known, that can be asked."""
        leader = self.shards[queue.shard].leader
        return leader == self.node or leader in self._links.up

    def may_be_lost(self, queue: Queue) -> bool:
        """Whether the queue lives on a node that has no link now, and goes with it."""
        return not (queue.shard or self.is_home(queue) or queue.home in self._links.up)

    def state(self, queue: Queue) -> QueueState | None:
        """Return this node's copy of a queue's state; None if it has none, or none yet."""
        log = self.shards[queue.shard] if queue.shard else self._transient.get(queue.uid)
        return None if log is None else log.state(queue.uid)

    def messages(self) -> int:
        """Return how many messages there are in the queues that this node leads.

        Costs a step a queue.
        """
        messages = sum(shard.messages for shard in self.shards.values() if shard.is_leader)
        homes = (log for log in self._transient.values() if isinstance(log, HomeLog))
        return messages + sum(log.messages for log in homes)

    def peer_says(self, node: int, uid: int, said: Apply | Applied) -> None:
        """Do what another node wants of a queue at home here, or take what it answers."""
        log = self._transient.get(uid)
        if isinstance(said, Applied):
            if isinstance(log, AwayLog):
                log.answered(said.number, said.reply)
        elif not isinstance(log, HomeLog):
            self._send(node, uid, Applied(said.number, GONE))
        elif isinstance(said.command, bytes):
            sender = self._links.identity(NodeId(node))
            if sender is None or log.is_new(node, sender.boot, said.number):
                log.submit(said.command, partial(self._reply, node, uid, said.number))
            else:
                self._reply(node, uid, said.number, OK)

    def _reply(self, node: int, uid: int, number: int, reply: object) -> None:
        self._send(node, uid, Applied(number, reply))

    def link_changed(self, node: int, uid: int, *, is_up: bool) -> None:
        """Note that the link to a node is there, or broke, if that is the home of this queue."""
        log = self._transient.get(uid)
        if isinstance(log, AwayLog) and log.home == node:
            log.link_changed(is_up=is_up)

    def release_waiting(self, node: int) -> None:
        """Let publishers go on that wait for queues on an overdue node, as far as they may."""
        for log in list(self._transient.values()):
            if isinstance(log, AwayLog) and log.home == node:
                log.release_waiting()

    def end(self, uid: int) -> None:
        """Forget the log of a transient queue, which is deleted."""
        log = self._transient.pop(uid, None)
        if isinstance(log, AwayLog):
            log.dropped()
