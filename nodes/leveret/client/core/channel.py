"""A channel over all the transports of its connection: what it asks, publishes and consumes.

Three things are kept so that they can be taken up again on another transport: calls that were not
answered, publishes that were not confirmed, consumers. Each incarnation begins with `begin`, which
writes everything in one go: the broker takes the methods of a channel in order, so nothing has to
wait for the answer to anything. When the broker closes the channel, the one call, consumer or
publish that was to blame fails, and in robust mode the channel begins again without it.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final

from leveret.amqp import Method, Properties, spec
from leveret.amqp.events import Ack, ContentReceived
from leveret.amqp.fields import Table, encode_shortstr
from leveret.amqp.frames import encode_content
from leveret.client.errors import (
    ChannelClosed,
    ClientError,
    ConnectionLost,
    MessageTooLarge,
    ReplyLost,
    again,
    channel_error,
)

from .asked import Asked, Call, Replies
from .consumer import ConsumerCore, Consumers
from .message import BaseMessage
from .outcome import Outcome
from .requests import Requests
from .settlements import Settlements
from .topology import Topology
from .transaction import Transaction
from .window import DeclaringPublish, PendingPublish, Window
from .wire import Wire

log = logging.getLogger("leveret.client")

CONTROL: Final = 1
"""The number of the connection's own channel, see `restoring`: what it declares is known."""

_BLAMELESS_MAX: Final = 8
"""Closings for which nothing can be blamed that end a channel for good, in a row: without an
answer or a confirm between them. What is to blame for one is told and not asked again; but what
cannot be found (a publish without confirms, a limit of the broker) may come again for ever."""


class ChannelCore:
    """One channel. `number` stays the same over all incarnations.

    confirms: publishes are numbered and confirmed; transactional: they count from the commit on.
    publisher: who publishes here, for brokers that store each numbered message once, and the
        sequence number of the first publish.
    ended: called when the channel is closed for good.
    """

    def __init__(
        self,
        wire: Wire,
        topology: Topology,
        number: int,
        *,
        message_type: type[BaseMessage],
        confirms: bool,
        transactional: bool,
        publisher: tuple[str, int],
        ended: Callable[[ChannelCore], None],
    ) -> None:
        self.topology = topology
        self.number = number
        self.confirms = confirms
        self.publisher, first = publisher
        self.error: ClientError | None = None
        """Why the channel is closed for good."""
        self.opened: Outcome[None] = Outcome()
        self.is_open = False
        """The broker has opened it on the present transport."""
        self.transaction = Transaction(is_used=transactional)
        self.settlements = Settlements(wire, number, self.transaction)
        self.consumers = Consumers(self.settlements, self._ask)
        self.requests = Requests()
        self.replies: ConsumerCore | None = None
        self.window = Window(wire, number, first=first)
        self.published = 0
        self._wire = wire
        self._message_type = message_type
        self._ended = ended
        self._asked = Asked()
        self._waiting: deque[Call] = deque()
        """What is to be asked when the channel is live."""
        self._held: deque[Call] = deque()
        """What is to be asked once the messages of a cancelled consumer are back in their queue."""
        self._closing: Call | None = None
        self._unclaimed: dict[str, deque[BaseMessage]] = {}
        """By queue: messages without acknowledgement that came after their `get` had given up."""
        self._blameless = 0
        self._tags = 0

    # Incarnations

    def begin(self) -> None:
        """Open the channel on the present transport, and take up what it was doing."""
        removes_duplicates = self._wire.removes_duplicates
        self.window.renumber(keeps_numbers=removes_duplicates)
        self.settlements.begin()
        token = ""
        if self.confirms and removes_duplicates:
            token = f"publisher={self.publisher} after={self.window.offset}"
        opening = spec.ChannelOpen(out_of_band=token)
        self._ask(Call(opening, spec.ChannelOpenOk, is_own=True, done=self._open_ok))
        if self.transaction.is_used:
            self._ask(Call(spec.TxSelect(), spec.TxSelectOk, is_own=True))
        elif self.confirms:
            self._ask(Call(spec.ConfirmSelect(), spec.ConfirmSelectOk, is_own=True))
        self.consumers.begin()
        self.window.write_all()
        waiting, self._waiting = self._waiting, deque()
        for call in waiting:
            self._ask(call)

    def _open_ok(self, call: Call) -> None:
        if call.error is None:
            self.is_open = True
            self.opened.succeed(None)

    def lose(self, error: ClientError) -> None:
        """The transport has gone."""
        self.is_open = False
        was_live = self.settlements.is_live
        self.settlements.end()
        self.consumers.drop()
        self.transaction.lose()
        calls = [*self._asked.clear(), *self._held, *self.transaction.take_calls()]
        self._held.clear()
        if not was_live:
            return
        if self._wire.resent_header is not None:
            self.window.mark_all(self._wire.resent_header)
        for call in reversed(calls):
            if call.is_own:
                continue  # `begin` asks it anew
            if call.is_repeatable and not call.is_done:
                self._waiting.appendleft(call)
            else:
                call.fail(self._lost(call, error))
        text = f"{error}\nThe connection broke between the request and its reply."
        self.requests.fail_all(ReplyLost(text))

    def _lost(self, call: Call, error: ClientError) -> ConnectionLost:
        if isinstance(call.method, spec.TxCommit):
            self.transaction.is_lost = False
            return ConnectionLost(
                f"{error}\nThe connection broke while the transaction was being committed: "
                "check whether it was committed, and repeat it if not."
            )
        return ConnectionLost(
            f"{error}\nThe connection broke before {call.method.NAME} was completed."
        )

    def end(self, error: ClientError) -> None:
        """Close for good: all that waits fails with `error`."""
        if self.error is not None:
            return
        self.error = error
        self.is_open = False
        self.settlements.end()
        self._ended(self)
        self.opened.fail(error)
        calls = [*self._asked.clear(), *self._held, *self.transaction.take_calls(), *self._waiting]
        self._held.clear()
        self._waiting.clear()
        for call in calls:
            call.fail(again(error))
        self.window.fail_all(error)
        self.requests.fail_all(error)
        self.consumers.end(error)
        for queue, messages in self._unclaimed.items():
            log.warning(
                "%d message(s) from the queue %r were lost: they arrived after get(no_ack=True) "
                "had given up, and the channel closed before the next get",
                len(messages),
                queue,
            )

    # Asking

    def ask(self, method: Method, replies: Replies, *, is_repeatable: bool = True) -> Call:
        """Ask the broker for something; the outcome is its answer.

        Raises:
            ClientError: the channel is closed.
        """
        self.check()
        call = Call(method, replies, is_repeatable=is_repeatable)
        if self.settlements.is_live:
            self._ask(call)
        else:
            self._waiting.append(call)
        return call

    def get(self, queue: str, *, no_ack: bool) -> Call:
        """Ask for one message; the outcome is None if the queue is empty."""
        method = spec.BasicGet(queue=queue, no_ack=no_ack)
        replies = spec.BasicGetOk, spec.BasicGetEmpty
        if not (no_ack and queue in self._unclaimed and self.error is None):
            return self.ask(method, replies)
        call = Call(method, replies)
        call.succeed(self._unclaimed[queue].popleft())
        if not self._unclaimed[queue]:
            del self._unclaimed[queue]
        return call

    def give_up(self, call: Call) -> None:
        """Stop waiting for a call. It isn't sent later, and a message that it fetches is kept.

        Sent after a reconnect, an old purge or delete would destroy newer messages.
        """
        call.is_abandoned = call.is_repeatable
        if isinstance(call.method, spec.BasicGet):
            call.done = self._keep_message
            if call.is_done:
                self._keep_message(call)

    def _keep_message(self, get: Call) -> None:
        """Requeue what came for an abandoned `get`. With no_ack, keep it for the next `get`."""
        assert isinstance(get.method, spec.BasicGet)
        message = None if get.error else get.result()
        if not isinstance(message, BaseMessage):
            return
        if not get.method.no_ack:
            message._settle(refuse=True)
        else:
            self._unclaimed.setdefault(get.method.queue, deque()).append(message)

    def check(self) -> None:
        """Raises ClientError if the channel is closed."""
        if self.error is not None:
            raise again(self.error)

    def set_qos(self, count: int) -> Call:
        """Limit what all consumers together may hold unacknowledged."""
        self.consumers.qos = spec.BasicQos(prefetch_count=count, is_global=True)
        return self.ask(self.consumers.qos, spec.BasicQosOk)

    def close(self) -> Outcome[object]:
        """Close the channel in order; who gives the broker up calls `abandon` then."""
        if self._closing is not None:
            return self._closing
        self.is_open = False
        call = self._closing = Call(CLOSE, spec.ChannelCloseOk, is_repeatable=False)
        if not self.settlements.is_live:
            self.abandon()
            call.succeed(None)
            return call
        self.settlements.flush()
        call.done = lambda _: self.abandon()
        self._ask(call)
        return call

    def abandon(self) -> None:
        """Close the channel for good, as the program wants it."""
        self.end(ChannelClosed("the channel was closed by the program: open another one"))

    def _ask(self, call: Call) -> None:
        if call.is_abandoned:
            return
        if self.transaction.committing is not None:
            self.transaction.calls.append(call)
            return
        if self._is_held(call.method):
            self._held.append(call)
            return
        call.written = self.topology.on_wire(call.method)
        self._asked.add(call)
        if self.settlements.life.acks:
            self.settlements.flush()
        self._wire.write(self.number, call.written)
        if isinstance(call.method, spec.TxCommit | spec.TxRollback):
            self.transaction.committing = call

    def _is_held(self, method: Method) -> bool:
        """Whether a method has to wait for messages that return to their queue.

        Their consumer was cancelled, and the client returns them when the broker has answered.
        Whoever consumes or gets before that is given later messages first.
        """
        if isinstance(method, spec.ChannelClose):
            return False
        if isinstance(method, spec.TxRollback):
            # If it waited, it would also undo what is published meanwhile.
            return any(isinstance(call.method, spec.TxCommit) for call in self._held)
        if isinstance(method, spec.BasicCancel):
            return bool(self._held)  # its consume may be among them
        return self._asked.is_cancelling

    # Publishing

    def publish(
        self,
        exchange: str,
        routing_key: str,
        header: bytes,
        body: bytes,
        *,
        mandatory: bool,
        declare: spec.QueueDeclare | None = None,
    ) -> PendingPublish:
        """Publish; without confirms the outcome is done at once.

        declare: goes before the message, and has no answer but the message's confirm.

        Raises:
            MessageTooLarge: the broker would not take it.
            Misuse: the exchange or the routing key fits no frame.
            ClientError: the channel is closed.
        """
        if self.error is not None:
            raise again(self.error)
        if len(body) > self._wire.body_max:
            raise MessageTooLarge(
                f"the message has {len(body)} bytes, but the broker accepts at most "
                f"{self._wire.body_max}. Split the message, or store its body elsewhere and send "
                "a reference"
            )
        kind = PendingPublish if declare is None else DeclaringPublish
        pending = kind(exchange, routing_key, header, body, mandatory)
        self.window.check(pending)
        if declare is not None:
            assert isinstance(pending, DeclaringPublish)
            pending.declare = declare
            if self.settlements.is_live:
                self._wire.write(self.number, declare)
        self.published += 1
        if self.confirms:
            self.window.add(pending)
            if not self.settlements.life.is_over:  # is_live, without a call a message
                self.window.write(pending)
        else:
            self.transaction.has_begun = self.transaction.is_used
            self.window.write(pending)
            pending.is_done = True
        return pending

    def frames_of(self, exchange: str, routing_key: str, header: bytes, body: bytes) -> bytes:
        """The frames of a publish without a confirm, for a face that writes them itself."""
        method = _publish_method(exchange, routing_key)
        return encode_content(self.number, method, header, body, self._wire.payload_max + 8)

    # Transactions

    def commit(self) -> Call:
        """End the transaction.

        Raises:
            Misuse: the channel is not transactional.
            TransactionLost: the broker has rolled it back.
        """
        self.transaction.check_end()
        return self.ask(spec.TxCommit(), spec.TxCommitOk, is_repeatable=False)

    def rollback(self) -> Call:
        """Undo the transaction, unless the broker has; raises Misuse as `commit`."""
        if self.transaction.take_loss():
            done = Call(spec.TxRollback(), spec.TxRollbackOk)
            done.succeed(None)
            return done
        self.transaction.check_end()
        return self.ask(spec.TxRollback(), spec.TxRollbackOk, is_repeatable=False)

    def _transaction_ended(self) -> None:
        """A commit or rollback is answered: say what belongs to the next transaction."""
        transaction = self.transaction
        transaction.has_begun = False
        settled = transaction.settlements.copy()
        calls = transaction.take_calls()
        for settle in settled:
            settle()
        for call in calls:
            self._ask(call)
        if self.settlements.life.acks:
            self.settlements.touch()

    # Requests

    def begin_request(
        self, properties: Properties | None
    ) -> tuple[Properties, Outcome[BaseMessage]]:
        """The properties for a request, and the outcome that will be its reply.

        `listen` comes before it, and `requests.end` behind it, whatever happens.
        """
        reply_to = self.topology.resolve(self.requests.reply_to)
        return self.requests.begin(self.publisher, reply_to, properties)

    def listen(self, reply_to: str) -> None:
        """Begin to consume replies, unless somebody has begun meanwhile."""
        if self.replies is None:
            self.requests.reply_to = reply_to
            self.replies = self.consume(
                reply_to, no_ack=True, exclusive=False, prefetch=0, arguments={}
            )
            self.replies.take = self.requests.take

    # Consuming

    def consume(
        self,
        queue: str,
        *,
        no_ack: bool,
        exclusive: bool,
        prefetch: int,
        arguments: Table,
        tag: str = "",
    ) -> ConsumerCore:
        """Begin to consume; see `started` of what is returned.

        Raises:
            ClientError: the channel is closed.
        """
        self.check()
        self._tags += 1
        consumer = ConsumerCore(
            tag or f"ctag{self.number}.{self._tags}",
            queue,
            no_ack=no_ack,
            exclusive=exclusive,
            prefetch=prefetch,
            arguments=arguments,
        )
        self.consumers.add(consumer)
        return consumer

    # Ends that are particular

    def suspect(self, cause: tuple[int, int], text: str) -> tuple[int, Call] | None:
        """What the broker may have closed the whole connection for, see `Asked.suspect`."""
        return self._asked.suspect(cause, text)

    def blame(self, call: Call, error: ClientError) -> None:
        """Fail what the connection was closed for, so that it is not asked again."""
        self._asked.remove(call)
        call.fail(error)
        if isinstance(call.method, spec.TxSelect | spec.ConfirmSelect | spec.ChannelOpen):
            self.end(error)

    def forked(self, error: ClientError, publisher: str) -> None:
        """Keep nothing of what was under way in the parent process."""
        self.publisher = publisher
        calls, self._waiting = self._waiting, deque()
        for call in calls:
            call.fail(again(error))
        self.window.fail_all(error)
        self.consumers.end(error)
        self.replies = None
        self.transaction.is_lost = False

    # What the broker says

    def receive(self, event: Ack | ContentReceived | Method) -> None:
        """Take what is neither a delivery nor an end, see `closed` and `cancelled`."""
        if isinstance(event, Ack):
            self._blameless = 0
            self.window.confirm(event.delivery_tag, multiple=event.multiple, refused=False)
        elif isinstance(event, ContentReceived):
            self._content(event)
        elif isinstance(event, spec.BasicNack):
            self.window.confirm(event.delivery_tag, multiple=event.multiple, refused=True)
        elif isinstance(event, spec.ChannelCloseOk):
            closing = self._asked.closed()
            if closing is not None:
                closing.succeed(None)
        elif isinstance(event, spec.ChannelFlow):
            self._wire.write(self.number, spec.ChannelFlowOk(active=event.active))
        else:
            self._answered(event, event)

    def _content(self, event: ContentReceived) -> None:
        method = event.method
        if isinstance(method, spec.BasicReturn):
            self.window.note_return(method, event.header, event.body)
        elif isinstance(method, spec.BasicGetOk):
            asked = self._asked.next
            message = self._message_type(
                event.channel,
                b"",
                method.delivery_tag,
                method.redelivered,
                encode_shortstr(method.exchange) + encode_shortstr(method.routing_key),
                event.header,
                event.body,
            )
            message.remaining = method.message_count
            message._settlements, message._properties = self.settlements, None
            message._life = self.settlements.life
            if asked and isinstance(asked.method, spec.BasicGet) and asked.method.no_ack:
                self.settlements.life.skip(message.delivery_tag)
                message._life = None
            self._answered(method, message)

    def _answered(self, method: Method, value: object) -> None:
        """Give the call that `method` answers its answer."""
        call = self._asked.answered(method)
        if call is None:
            self._wire.broken(f"the broker sent an unexpected {method.NAME}")
            return
        if not call.is_own:
            self._blameless = 0
        if isinstance(method, spec.BasicGetEmpty):
            value = None
        elif self._wire.is_robust and self.number != CONTROL:
            self.topology.note(call.method, method)
        if isinstance(call.method, spec.TxCommit | spec.TxRollback):
            self._transaction_ended()
        call.succeed(value)
        if self._held and not self._asked.is_cancelling:
            held, self._held = self._held, deque()
            for call in held:
                self._ask(call)

    def cancelled(self, method: spec.BasicCancel) -> ConsumerCore | None:
        """The broker ended a consumer, which is returned: its queue is gone, or has moved."""
        if not method.nowait:
            self._wire.write(self.number, spec.BasicCancelOk(consumer_tag=method.consumer_tag))
        return self.consumers.present.get(method.consumer_tag.encode())

    def closed(self, close: spec.ChannelClose) -> None:
        """The broker closed the channel for an error; unless it is the end, it may begin again."""
        self._wire.write(self.number, spec.ChannelCloseOk())
        error = channel_error(close.reply_code, close.reply_text)
        cause = close.class_id, close.method_id
        if self._asked.next is not None and isinstance(self._asked.next.method, spec.ChannelClose):
            self.end(error)
            return
        guilty: Sequence[Outcome[object] | PendingPublish] = []
        suspect = self._asked.suspect(cause, error.reply_text)
        if cause == _DECLARE and not (suspect and suspect[0]):
            # The broker confirms earlier messages before it closes the channel.
            guilty = self.window.first_declaring()
        if suspect is not None and not guilty:
            self._asked.remove(suspect[1])
            guilty = [suspect[1]]
        elif cause == _PUBLISH:
            guilty = self.window.guilty(error)
        if not guilty:
            self._blameless += 1
        if isinstance(error, MessageTooLarge):
            self._wire.body_max = error.size_max or self._wire.body_max
        # First it is lost, so that who is told of the failure and asks again has to wait.
        self.lose(error)
        for outcome in guilty:
            outcome.fail(again(error))
        if not self._wire.is_robust or self._blameless > _BLAMELESS_MAX:
            self.end(error)


@lru_cache(maxsize=256)
def _publish_method(exchange: str, routing_key: str) -> bytes:
    return spec.BasicPublish(exchange=exchange, routing_key=routing_key).encode()


_PUBLISH: Final = (spec.BasicPublish.CLASS_ID, spec.BasicPublish.METHOD_ID)
_DECLARE: Final = (spec.QueueDeclare.CLASS_ID, spec.QueueDeclare.METHOD_ID)
CLOSE: Final = spec.ChannelClose(reply_code=200, reply_text="", class_id=0, method_id=0)
