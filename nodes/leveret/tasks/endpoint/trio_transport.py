"""An app's connection in a trio program or a worker, which needs no helper thread.

This is the trio counterpart of `BlockingTransport`. Other threads of the program use it too.
"""

from __future__ import annotations

import logging
import threading
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

import trio

from leveret.client import (
    ClientError,
    ConnectFailed,
    ConnectionClosed,
    ConsumerCancelled,
    PublishRefused,
    connect,
)
from leveret.client.core import stream_keys
from leveret.tasks.exceptions import OperationalError
from leveret.tasks.protocol.message import RESENT_HEADER

from .background import background_nursery
from .direct_reply import DirectReplyReceiver
from .operations import run_steps_async
from .publish_planner import (
    PublishPlanner,
    declare_queue_steps,
    declare_result_queue_steps,
    is_mandatory,
    publish_error,
)
from .result_queue import (
    DIRECT_REPLY_QUEUE,
    RESULT_PREFETCH,
    RESULT_STREAM,
    ResultAckPolicy,
    probe_properties,
)

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
    from contextlib import AbstractAsyncContextManager

    from leveret.client import Channel, Connection
    from leveret.client import Queue as DeclaredQueue
    from leveret.client.core.message import BaseMessage
    from leveret.tasks.routing import Queue

    from .batch import OutgoingBatch, OutgoingMessage
    from .operations import KeyOperation, Operation
    from .result_queue import ResultQueue

    Connect = Callable[..., AbstractAsyncContextManager[Connection]]
    """A function with the signature of `leveret.client.connect`."""

log = logging.getLogger("leveret.tasks.native")

T = TypeVar("T")
RETRY_DELAY_S: Final = 1.0
RETRY_DELAY_MAX_S: Final = 30.0
"""The upper limit of the delay between attempts to reach the broker at start-up."""


async def declare_bound_queue(channel: Channel, queue: Queue) -> DeclaredQueue:
    """Declare a queue with its exchanges and bindings, as Celery does."""
    return await run_steps_async(declare_queue_steps(queue), channel)


def is_closed(connection: Connection) -> bool:
    """Return whether a connection is closed permanently, and isn't just reconnecting."""
    return connection.statistics().state == "CLOSED"


async def retry_until_quorum(connection: Connection, request: Callable[[], Awaitable[T]]) -> T:
    """Call `request`, and retry it while the cluster has no quorum.

    Raises:
        ClientError: the request failed for another reason, or the connection is closed.
    """
    while True:
        try:
            return await request()
        except ConnectionClosed as error:
            if is_closed(connection):
                raise
            log.warning("repeating a request to the broker after an error: %s", error)
        await trio.sleep(RETRY_DELAY_S)


def connect_with_retry(
    connect_to: Connect = connect, *, until: trio.Event | None = None
) -> Connect:
    """Wrap `connect_to` so that it retries until the broker is reachable.

    Workers and brokers are often started together. Set the event `until` to stop retrying.
    """

    @asynccontextmanager
    async def connect_retrying(urls: Sequence[str], *, name: str) -> AsyncGenerator[Connection]:
        give_up = trio.Event() if until is None else until
        pause_s = RETRY_DELAY_S
        async with AsyncExitStack() as stack:
            while True:
                try:
                    connection = await stack.enter_async_context(connect_to(urls, name=name))
                    break
                except ConnectFailed as error:
                    reasons = ", ".join(f"{host}: {reason}" for host, reason in error.attempts)
                    log.warning(
                        "no broker could be reached; trying again in %d s. Reason: %s",
                        pause_s,
                        reasons,
                    )
                    with trio.move_on_after(pause_s):
                        await give_up.wait()
                        raise
                pause_s = min(2 * pause_s, RETRY_DELAY_MAX_S)
            yield connection

    return connect_retrying


class TrioTransport:
    """A trio connection, with a channel for publishing and a record of declared queues."""

    def __init__(self, connection: Connection, channel: Channel) -> None:
        connection.mark_resent(RESENT_HEADER)
        self.connection = connection
        self.channel = channel
        self._planner = PublishPlanner()
        self._direct_replies: tuple[DirectReplyReceiver, Callable[[], None]] | None = None
        """The receiver of direct replies, and a function that publishes a probe to learn the reply
        address. None unless results come from the result stream."""
        self._trio_token = trio.lowlevel.current_trio_token()
        self._loop_thread_id = threading.get_ident()

    @property
    def is_in_loop_thread(self) -> bool:
        """Whether the current thread runs the event loop that owns this transport."""
        return threading.get_ident() == self._loop_thread_id

    async def send_call(self, batch: OutgoingBatch, timeout_s: float) -> None:
        """Publish the messages of a task call within `timeout_s`, asking for a direct reply.

        Raises:
            OperationalError: the broker refused the messages, or didn't confirm them in time.
        """
        if self._direct_replies is not None:
            receiver, send_probe = self._direct_replies
            if receiver.attach_address(batch, self.connection.recoveries):
                send_probe()
        for _ in batch.step_through_chunks():
            with self._publish_timeout(timeout_s):
                await self.send(batch)

    def send_call_from_thread(self, batch: OutgoingBatch, timeout_s: float) -> None:
        """Run `send_call` in the transport's event loop, blocking the calling thread."""
        trio.from_thread.run(self.send_call, batch, timeout_s, trio_token=self._trio_token)

    @contextmanager
    def _publish_timeout(self, timeout_s: float) -> Generator[None]:
        try:
            with trio.move_on_after(timeout_s) as limit:
                yield
        except ClientError as error:
            raise publish_error(error, timeout_s) from error
        if limit.cancelled_caught:
            raise publish_error(TimeoutError(), timeout_s)

    @property
    def has_stream_index(self) -> bool:
        """Whether the node knows keyed streams."""
        return stream_keys.SERVER_PROPERTY in self.connection.server_properties

    async def run_operation(self, steps: Operation[T]) -> T:
        """Run a multi-step operation on a new channel, and return its result.

        Raises:
            ClientError: the operation failed.
        """
        async with self.connection.channel() as channel:
            return await run_steps_async(steps, channel)

    async def run_operation_with_timeout(self, steps: KeyOperation, timeout_s: float) -> str | None:
        """Run a multi-step operation within `timeout_s`, and return its result.

        Raises:
            OperationalError: the operation failed or timed out.
        """
        with self._publish_timeout(timeout_s):
            return await self.run_operation(steps)
        return None

    async def run_unattended(
        self, steps: KeyOperation, timeout_s: float, *, must_finish: bool = False
    ) -> None:
        """Run an operation whose outcome nobody waits for, and log its failure.

        must_finish: it continues if it is cancelled, and its failure is a warning.
        """
        with trio.CancelScope(shield=must_finish):
            try:
                await self.run_operation_with_timeout(steps, timeout_s)
            except OperationalError as error:
                level = logging.WARNING if must_finish else logging.DEBUG
                log.log(level, "a request about stored results failed: %s", error.__cause__)

    def run_operation_from_thread(self, steps: KeyOperation, timeout_s: float) -> str | None:
        """Run a multi-step operation in the event loop, blocking the calling thread."""
        return trio.from_thread.run(
            self.run_operation_with_timeout, steps, timeout_s, trio_token=self._trio_token
        )

    async def declare(self, queue: Queue) -> None:
        """Declare a queue, unless this transport has already declared it."""
        for steps in self._planner.queue_declarations(queue):
            await self._declare(steps)

    async def _declare(self, steps: Callable[[], Operation[object]]) -> None:
        await retry_until_quorum(self.connection, lambda: run_steps_async(steps(), self.channel))

    def forget_declaration(self, queue: Queue) -> None:
        """Forget that a queue was declared, so that its next use declares it again."""
        self._planner.forget_declaration(queue)

    async def send(self, batch: OutgoingBatch, channel: Channel | None = None) -> None:
        """Publish a batch, and wait until the broker has confirmed all its messages.

        channel: the channel to use instead of the transport's own.

        Raises:
            PublishRefused: the broker refused some messages for now. They stay in the batch.
            ClientError: publishing failed permanently.
        """
        refused: list[OutgoingMessage] = []
        refusal: PublishRefused | None = None
        for _ in batch.step_through_chunks():
            try:
                for attempt in self._planner.attempts(batch):
                    for steps in self._planner.declarations(batch):
                        await self._declare(steps)
                    attempt.errors += await self._publish(attempt.messages, channel or self.channel)
            except PublishRefused as error:
                refusal = refusal or error
                refused += batch.messages
        batch.messages = refused
        if refusal is not None:
            raise refusal

    async def _publish(
        self, messages: Sequence[OutgoingMessage], channel: Channel
    ) -> list[ClientError | None]:
        for one in messages:
            if one.declare is not None:
                declare_queue = partial(
                    self.channel.declare_queue, one.routing_key, arguments=one.declare
                )
                (await retry_until_quorum(self.connection, declare_queue)).forget()
        return await channel.publish_all(
            (one.exchange, one.routing_key, one.properties, one.body, is_mandatory(one))
            for one in messages
        )

    async def consume_results(
        self,
        result_queue: ResultQueue,
        on_result: Callable[[BaseMessage], None],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Pass this process's results to `on_result`, until cancelled.

        Raises:
            ClientError: the broker refused the consumer.
        """
        options, has_started = dict(result_queue.consume_options), False
        receiver = DirectReplyReceiver(on_result)

        async def consume() -> None:
            nonlocal has_started
            async with self.connection.channel() as channel, background_nursery() as nursery:
                await run_steps_async(declare_result_queue_steps(result_queue), channel)
                name, ack_policy = result_queue.queue.name, ResultAckPolicy(result_queue)
                async with channel.consume(name, prefetch=RESULT_PREFETCH, **options) as deliveries:
                    if result_queue.is_stream:
                        await nursery.start(_consume_direct_replies, channel, receiver)
                        await channel.publish(b"", name, properties=probe_properties())
                        self._direct_replies = (
                            receiver,
                            partial(nursery.start_soon, _send_probe, channel),
                        )
                    if not has_started:
                        has_started = True
                        task_status.started()
                    async for message in deliveries:
                        if message.offset is not None:
                            options["offset"] = message.offset + 1
                        receiver.on_message(message)
                        if ack_policy.should_ack():
                            await message.ack(multiple=True)
                    nursery.cancel_scope.cancel()

        while True:
            try:
                return await retry_until_quorum(self.connection, consume)
            except ConsumerCancelled:
                name = result_queue.queue.name
                log.warning("queue %s was deleted, so the app declares it again", name)
                if result_queue.is_stream:
                    options["offset"] = "first"


async def _send_probe(channel: Channel) -> None:
    with suppress(ClientError):  # results still arrive through the stream
        await channel.publish(b"", RESULT_STREAM, properties=probe_properties())


async def _consume_direct_replies(
    channel: Channel, receiver: DirectReplyReceiver, *, task_status: trio.TaskStatus[None]
) -> None:
    async with channel.consume(DIRECT_REPLY_QUEUE, no_ack=True) as answers:
        task_status.started()
        with suppress(ClientError):  # the stream's consumer gets the same error
            async for message in answers:
                receiver.on_message(message)
