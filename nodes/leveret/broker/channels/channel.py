"""One channel: what its methods mean.

A plain object inside its connection's actor.  Methods are handled in the order in which they
come; one that must wait (a declare for the catalog, a consume for the queue's leader) runs as an
*operation* beside the actor, and what follows on the channel waits behind it.  Deliveries and
confirms go on meanwhile.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable

import trio

from leveret.actors import tell
from leveret.amqp import errors, spec
from leveret.amqp.events import Ack, Publish
from leveret.amqp.method import Method
from leveret.broker.publishing.numbering import Numbering
from leveret.broker.publishing.run import MESSAGE_BYTES
from leveret.broker.queues.messages import ConsumerTimedOut, LocalConsumer, QueueFailed
from leveret.catalog.catalog import ChangeRefused

from .causes import caused
from .confirms import Confirms
from .operations import operation_of
from .operations.asking import error_of
from .operations.exchanges import find_exchange
from .seams import Connection
from .state import ChannelState

log = logging.getLogger(__name__)


class OperationDone:
    """To the channel's connection: the outcome of the operation that was under way."""

    __slots__ = ("channel", "outcome")

    def __init__(self, channel: Channel, outcome: Method | errors.AmqpError | None) -> None:
        self.channel = channel
        self.outcome = outcome


class Channel(ChannelState):
    """See the module."""

    def __init__(
        self,
        number: int,
        epoch: int,
        connection: Connection,
        *,
        numbering: Numbering | None = None,
    ) -> None:
        super().__init__(number, epoch, connection, numbering=numbering)
        self._backlog: deque[Publish | Ack | Method] = deque()
        self._operating: type[Method] | None = None
        """The method whose operation is under way; what comes behind it is kept."""
        self._operation = trio.CancelScope()
        """Around it."""
        self._operated = trio.Event()
        self._untold_cancels: list[str] = []
        """Consumers that the client hears of behind the answer to the operation."""

    def receive(self, event: Publish | Ack | Method) -> None:
        """Handle a method or a publish, or keep it until the operation before it is done.

        Raises:
            AmqpError: it closes the channel or the connection, as its scope says.
        """
        if self._operating is not None:
            self._backlog.append(event)
            is_published = type(event) is Publish
            self.connection.flow.kept(_kept_bytes(event), is_published=is_published)
        elif type(event) is Publish:
            if not self.publishing.publish(event):
                # Its exchange may be so new that this node has not heard of it.
                self._backlog.appendleft(event)
                self.connection.flow.kept(_kept_bytes(event), is_published=True)
                self._operate(spec.BasicPublish, find_exchange(self, event.exchange))
        elif type(event) is Ack:
            self.settling.take(event.delivery_tag, "ack", multiple=event.multiple)
        elif isinstance(event, Method):
            self.publishing.send_run()
            self._method(event)

    def takes_alike(self, events: list[Publish]) -> bool:
        """Take publishes with the same route and flags as the last one; False if none is taken."""
        return self._operating is None and self.publishing.extend_run(events)

    def _method(self, method: Method) -> None:
        match method:
            case spec.BasicPublish():  # of a large message, whose body is to come
                self.connection.rights.publish_actor(method.exchange, method.routing_key)
            case spec.BasicNack() | spec.BasicReject():
                self.settling.take(
                    method.delivery_tag,
                    "requeue" if method.requeue else "reject",
                    multiple=isinstance(method, spec.BasicNack) and method.multiple,
                )
            case spec.BasicQos():
                self._qos(method)
            case spec.ConfirmSelect():
                if self.transaction.is_selected:
                    raise errors.precondition_failed("cannot switch from tx to confirm mode")
                if self.publishing.confirms is None:
                    self.publishing.confirms = Confirms()
                if not method.nowait:
                    self._answer(method, spec.ConfirmSelectOk())
            case spec.BasicRecover() | spec.BasicRecoverAsync():
                if not method.requeue:
                    raise errors.not_implemented("requeue=false")
                self.settling.recover()
                if isinstance(method, spec.BasicRecover):
                    self._answer(method, spec.BasicRecoverOk())
            case spec.ChannelFlow():
                if not method.active:
                    raise errors.not_implemented("active=false")
                self._answer(method, spec.ChannelFlowOk(active=True))
            case spec.AccessRequest():
                self._answer(method, spec.AccessRequestOk(ticket=1))
            case spec.TxSelect():
                if self.publishing.confirms is not None:
                    raise errors.precondition_failed("cannot switch from confirm to tx mode")
                self.transaction.is_selected = True
                self._answer(method, spec.TxSelectOk())
            case spec.TxRollback():
                self.transaction.check()
                self.settling.roll_back()
                self._forget_transaction()
                self._answer(method, spec.TxRollbackOk())
            case _:
                if isinstance(method, spec.QueueDeclare):
                    self.services.counters.queues_declared += 1
                operation = operation_of(self, method)
                if operation is None:
                    raise errors.not_implemented(method.NAME)
                self.settling.settle_now()
                self._operate(type(method), operation(self, method))

    def _qos(self, method: spec.BasicQos) -> None:
        if method.prefetch_size:
            message = f"prefetch_size!=0 ({method.prefetch_size})"
            raise errors.not_implemented(message)
        if not method.is_global:
            self.prefetch = method.prefetch_count
        self.settling.limit(method.prefetch_count if method.is_global else 0)
        self._answer(method, spec.BasicQosOk())

    def _forget_transaction(self) -> None:
        self.connection.flow.unheld(self.transaction.cost_bytes)
        self.transaction.clear()

    def _answer(self, asked: Method, answer: Method) -> None:
        """Answer a method that is done, in its turn."""
        if self.publishing.owes:
            self._operate(type(asked), _say(answer))
        else:
            self.publishing.answer()
            self.write(answer)

    def fails_later(self, error: errors.AmqpError) -> bool:
        """Whether an error that `receive` raised has to wait for the answers to earlier messages.

        If so, `operated` raises it again in its turn.
        """
        if self.publishing.owes:
            self._operate(spec.ChannelClose, _refuse(error))
        return self.publishing.owes

    # Operations

    def _operate(self, kind: type[Method], operation: Awaitable[Method | None]) -> None:
        """Run an operation beside the connection's actor; its outcome comes back as a message."""
        self._operating, self._operation = kind, trio.CancelScope()
        self.connection.beside(self._run(self._operation, operation))

    async def _run(self, scope: trio.CancelScope, operation: Awaitable[Method | None]) -> None:
        outcome: Method | errors.AmqpError | None = None
        with scope:
            outcome = await self._outcome(operation)
            if outcome is not None:
                await self.publishing.all_answered()
        tell(self.connection.ref, OperationDone(self, outcome))

    async def _outcome(
        self, operation: Awaitable[Method | None]
    ) -> Method | errors.AmqpError | None:
        try:
            return await operation
        except errors.AmqpError as error:
            return error
        except (ChangeRefused, QueueFailed) as error:
            return error_of(error)
        except Exception:  # a bug ends this connection, not the node
            log.exception(
                "an error in Leveret interrupted a client's request, so the node closed the "
                "client's connection; please report the stack trace",
                extra={"connection": self.connection.session.name},
            )
            return errors.internal_error()

    def operated(self, outcome: Method | errors.AmqpError | None) -> None:
        """Take the outcome of the operation, and go on with what waits behind it.

        Raises:
            AmqpError: the operation's, or that of one of the methods behind it.
        """
        operated, self._operating = self._operating, None
        if outcome is not None:
            self.publishing.answer()
        if isinstance(outcome, errors.AmqpError):
            if outcome.class_id or operated is None:
                raise outcome
            raise outcome.caused_by(operated.CLASS_ID, operated.METHOD_ID)
        if outcome is not None:
            if isinstance(outcome, spec.BasicCancelOk):
                self.consuming.forget(outcome.consumer_tag)
                if outcome.consumer_tag in self._untold_cancels:
                    self._untold_cancels.remove(outcome.consumer_tag)
            self.write(outcome)
            if isinstance(outcome, spec.BasicConsumeOk):
                self.consuming.ready(outcome.consumer_tag)
        untold, self._untold_cancels = self._untold_cancels, []
        for tag in untold:
            self.connection.write_cancel(self.number, tag)
        while self._backlog and self._operating is None:
            event = self._backlog.popleft()
            self.connection.flow.taken(_kept_bytes(event))
            try:
                self.receive(event)
            except errors.AmqpError as error:
                named = caused(error, event)
                if not self.fails_later(named):
                    raise named from None
        if self._operating is None:
            self._operated.set()

    async def idle(self) -> None:
        """Wait until all that the client asked for on this channel is done."""
        while not self.is_closed:
            if self._operating is not None:
                if self._operated.is_set():
                    self._operated = trio.Event()
                await self._operated.wait()
            elif self.publishing.under_way:
                await self.publishing.all_taken()
            else:
                return

    # What the queues say of its consumers

    def cancelled(self, uid: int, consumer: LocalConsumer) -> None:
        """Take out a consumer that its queue does not serve any more, and tell the client."""
        if not self.consuming.cancelled(uid, consumer):
            return
        tag = consumer.tag or ""
        if self._operating is None:
            self.connection.write_cancel(self.number, tag)
        else:
            # Who deletes the queue hears that first, as of RabbitMQ: py-amqp's consumers fail else.
            self._untold_cancels.append(tag)

    def timed_out(self, message: ConsumerTimedOut) -> None:
        """Take out a consumer that held messages for too long, and those messages from it."""
        self.consuming.timed_out(message)
        self.cancelled(message.uid, message.consumer)

    def close(self, *, has_crashed: bool) -> None:
        """Return everything that is not settled, and forget the rest.

        has_crashed: its connection has, and what is known here may be less than the client has.
        """
        self.is_closed = True
        self._operation.cancel()
        self.publishing.send_run()
        self.settling.settle_now()
        self.consuming.close(has_crashed=has_crashed)
        self._forget_transaction()
        self.connection.flow.taken(sum(map(_kept_bytes, self._backlog)))
        self._backlog.clear()
        self.publishing.close()
        self._operated.set()


async def _say(answer: Method) -> Method:
    """The operation of a method that is done but for its answer."""
    return answer


async def _refuse(error: errors.AmqpError) -> Method | None:
    """The operation of what is refused."""
    raise error


def _kept_bytes(event: Publish | Ack | Method) -> int:
    """Return what an event counts while it waits behind an operation."""
    return MESSAGE_BYTES + (len(event.body) if type(event) is Publish else 0)
