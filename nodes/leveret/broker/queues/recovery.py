"""Before a new leader delivers anything, every node reports what its consumers have.

The log doesn't say who holds a message, and the last acknowledgements may still be on their way to
it. So the new leader sends `Recover` to each node, itself included. A node attaches its consumers
again with the messages that they hold, waits until the log has applied what it has settled, and
answers `Reported`. Until then, the queue's actor keeps all requests for the leader.

A node that doesn't answer in time counts as lost: the messages of its consumers are delivered
again, and marked.

Spec: docs/decisions/0006-deliveries-carry-bodies-from-the-leader.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from leveret.actors import tell

from . import protocol
from .messages import GoOn, RecoveryTick, ReportOverdue
from .replicated import machine

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from leveret.actors import Ref

    from .front import Front
    from .seams import Desk, QueueContext, QueueLog

Request = tuple[int, protocol.ToLeader]
"""A message for the leader, and the node that sent it."""

FORMAT: Final = 5
"""From this format on, every node answers `Recover`."""
TICK_MS: Final = 250
OLDER_NODES_MS: Final = 500
"""How long older nodes get. They don't answer, but they do attach their consumers again."""
SILENT_MS: Final = 1_000
"""How long a node gets that may have failed: it has no link, or is silent after a crash."""
BUSY_MS: Final = 5_000
"""How long any other node gets."""
CONNECTION_S: Final = 0.2
"""How long a report waits for a connection, which may be stuck sending to its client."""

_READS: Final = (protocol.Get, protocol.Count, protocol.Purge)


class Recovery:
    """The new leader's side: which nodes it still waits for."""

    def __init__(
        self,
        uid: int,
        number: int,
        nodes: Iterable[int],
        *,
        log: QueueLog,
        context: QueueContext,
        ref: Ref[RecoveryTick | GoOn],
    ) -> None:
        """Ask the other ones of `nodes` for report `number`; the caller asks its own node."""
        self._uid = uid
        self.number = number
        self.reign = log.reign
        self._log = log
        self._context = context
        self._ref = ref
        self.awaited = set(nodes)
        self._asked = set(self.awaited)
        self._heard: set[int] = set()
        self._is_planned = False
        self._waited_ms = 0
        self._is_flushing = self._is_flushed = False
        for node in sorted(self.awaited - {context.node}):
            self.ask(node)
        context.after(TICK_MS / 1000, ref, RecoveryTick(number))

    def ask(self, node: int) -> None:
        """Send the question to a node, if its report is missing."""
        if node in self.awaited:
            self._context.send(node, self._uid, protocol.Recover(self.number))

    def receive(self, node: int, message: protocol.ToLeader) -> None:
        """Take note of a message for the leader."""
        self._heard.add(node)
        match message:
            case protocol.Reported() if message.number == self.number:
                self.awaited.discard(node)
            case protocol.Served():
                # A leader that has just started may not have a link to all of these yet.
                self._is_planned = True
                for other in sorted(set(message.nodes) - self._asked - {self._context.node}):
                    self._asked.add(other)
                    self.awaited.add(other)
                    self.ask(other)

    def is_complete(self) -> bool:
        """Whether the lead can start: the reports are in, and this node has applied them."""
        if not (self.awaited or self._is_flushing):
            self._is_flushing = True
            # Another node may have applied its last settlements before this one has.
            self._log.submit(machine.settle(self._uid, ()), self._applied)
        return self._is_flushed

    def _applied(self, _: object) -> None:
        self._is_flushed = True
        tell(self._ref, GoOn())

    def tick(self) -> None:
        """Give up on the nodes that have had their time."""
        context = self._context
        self._waited_ms += TICK_MS
        if self._waited_ms >= (BUSY_MS if context.format() >= FORMAT else OLDER_NODES_MS):
            self.awaited.clear()
        elif self._waited_ms >= SILENT_MS:
            self.awaited &= {context.node, *context.peers()}
            if not self._is_planned:
                self.awaited &= {context.node, *self._heard}
        if self.awaited:
            context.after(TICK_MS / 1000, self._ref, RecoveryTick(self.number))


def in_serving_order(requests: Iterable[Request]) -> list[Request]:
    """Put the requests that look at ready messages after those that say who holds what."""
    first: list[Request] = []
    rejected: list[Request] = []
    reads: list[Request] = []
    for request in requests:
        node, message = request
        if isinstance(message, protocol.Known):  # the node asks again for what it still wants
            reads = [read for read in reads if read[0] != node]
        elif isinstance(message, protocol.Detach | protocol.Attach):  # an earlier `Get` is void
            gone = message.consumer
            reads = [
                (asker, read)
                for asker, read in reads
                if not (asker == node and isinstance(read, protocol.Get) and read.consumer == gone)
            ]
        if isinstance(message, _READS):
            reads.append(request)
        else:
            (rejected if isinstance(message, protocol.Rejected) else first).append(request)
    return first + rejected + reads


class Reporter:
    """One node's side: it answers the new leader."""

    def __init__(
        self,
        uid: int,
        *,
        log: QueueLog,
        context: QueueContext,
        desk: Desk,
        ref: Ref[GoOn | ReportOverdue],
    ) -> None:
        self._uid = uid
        self._log = log
        self._context = context
        self._desk = desk
        self._ref = ref
        self.questions: dict[int, int] = {}
        """The number of the report that each node waits for. This node may not know yet which
        of them leads."""
        self._flushing: tuple[int, int] | None = None
        """The question for which the log is applying this node's last commands."""
        self._flushed: tuple[int, int] | None = None

    def ask(self, node: int, number: int) -> None:
        """Take a node's question; the caller attaches the consumers again."""
        self.questions[node] = number
        if self._desk.consumers:
            self._context.after(CONNECTION_S, self._ref, ReportOverdue())

    def report(self, front: Front, to_leader: Callable[[protocol.ToLeader], None]) -> None:
        """Answer the leader's question, if everything that belongs in the answer is known."""
        leader, desk = self._log.leader, self._desk
        if leader is None or leader not in self.questions:
            return
        question = leader, self.questions[leader]
        if self._flushed != question and desk.was_used:
            is_complete = not (front.is_reattaching or desk.letters or desk.settling)
            if is_complete and self._flushing != question:
                self._flushing = question
                # The log applies a node's commands in order.
                self._log.submit(machine.settle(self._uid, ()), lambda _: self._applied(question))
            return
        if desk.rejected:
            to_leader(protocol.Rejected(list(desk.rejected)))
        to_leader(protocol.Reported(self.questions.pop(leader)))

    def _applied(self, question: tuple[int, int]) -> None:
        self._flushed = question
        tell(self._ref, GoOn())
