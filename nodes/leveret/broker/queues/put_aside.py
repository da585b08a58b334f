"""Who stands behind the address of a queue whose actor crashed again and again.

It says so to everybody who asks, and takes nothing: a publish is refused, not lost.  What the
queue holds stays where it is.  After some time, or when another node leads, the queue is tried
again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from leveret.actors import Actor, tell
from leveret.broker.publishing.run import PublishRun

from . import protocol
from .actions.action import LeadAction
from .messages import (
    Cancel,
    ConfirmedSettle,
    ConsumerFailed,
    PeerMessage,
    QueueFailed,
    QueueRequest,
    RoleChanged,
    Wake,
)
from .queue import QueueMessage
from .seams import Desk, QueueContext, QueueLog

AGAIN_S: Final = 60.0
"""After this the queue is tried again."""

log = logging.getLogger(__name__)


class PutAside(Actor[QueueMessage]):
    """See the module."""

    def __init__(
        self,
        uid: int,
        failure: QueueFailed,
        *,
        log: QueueLog,
        context: QueueContext,
        desk: Desk,
        try_again: Callable[[], None],
    ) -> None:
        """Stand in for queue `uid`; `desk` is that of the actor that failed."""
        self._uid = uid
        self._failure = failure
        self._log = log
        self._context = context
        self._desk = desk
        self._try_again = try_again

    async def start(self) -> None:
        """Tell everybody who waits for the queue, on all nodes that it serves."""
        log.error(
            "quarantined a queue that keeps crashing, so clients cannot use it for now. The node "
            "will try to restart the queue later",
            extra={"reason": str(self._failure), "again_in_s": AGAIN_S, "uid": self._uid},
        )
        desk, leader = self._desk, self._log.leader
        consumers = list(desk.consumers.values())
        desk.consumers.clear()
        for consumer in consumers:
            tell(consumer.connection, ConsumerFailed(self._uid, consumer, self._failure))
        incoming, desk.incoming = desk.incoming, []
        for run in incoming:
            run.answer(taken=0)
        desk.lead, desk.is_recovering = None, False
        if leader == self._context.node:
            for node in self._context.peers():
                self._say_so(node)
        elif leader is not None:
            self._context.send(leader, self._uid, protocol.Known([]))
        self._context.after(AGAIN_S, self.ref, Wake())

    def receive(self, message: QueueMessage) -> None:
        """Answer with the reason."""
        match message:
            case PublishRun():
                if message.waiting > 0:  # else it is a dead letter of the queue's that came home
                    message.answer(taken=0)
            case Cancel():
                message.reply(None)
            case ConfirmedSettle():
                message.done(())
            case PeerMessage(said=protocol.Recover() as question):
                self._context.send(message.node, self._uid, protocol.Reported(question.number))
            case QueueRequest() | LeadAction():
                message.fail(self._failure)
            case PeerMessage(said=said) if isinstance(said, protocol.Question):
                self._say_so(message.node)
            case RoleChanged() | Wake():
                self._try_again()

    def _say_so(self, node: int) -> None:
        self._context.send(node, self._uid, protocol.Failed(str(self._failure)))
