"""An app's connection in a worker or inside `app.open()`, which needs no helper thread.

This is the counterpart of `BlockingTransport` for trio and asyncio. Other threads use it too.
"""

from __future__ import annotations

import logging
from concurrent.futures import Future
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Final, TypeVar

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
from leveret.client.core.connection import State
from leveret.client.loops import current_loop
from leveret.client.lowlevel import (
    ack_nowait,
    change_watch,
    close_nowait,
    connection_core,
    open_nowait,
    set_publisher,
)
from leveret.client.reconnect import Backoff
from leveret.extensions.key_watches import WATCH_ARGUMENT
from leveret.task_protocol.names import RESULT_STREAM
from leveret.tasks.exceptions import OperationalError
from leveret.tasks.protocol.message import RESENT_HEADER

from .async_bridge import await_future
from .background import BackgroundTasks
from .direct_reply import DirectReplyReceiver
from .operations import OperationChannel
from .publish_planner import (
    PublishPlanner,
    declare_queue,
    declare_result_queue,
    is_mandatory,
    publish_error,
)
from .result_queue import DIRECT_REPLY_QUEUE, RESULT_PREFETCH, ResultAckPolicy, probe_properties
from .result_watcher import LINGER_S, ResultWatcher

if TYPE_CHECKING:
    from collections.abc import (
        AsyncGenerator,
        AsyncIterable,
        Awaitable,
        Callable,
        Generator,
        Sequence,
    )
    from contextlib import AbstractAsyncContextManager

    from leveret.client import Channel, Connection
    from leveret.client import Queue as DeclaredQueue
    from leveret.client.core.message import BaseMessage
    from leveret.client.core.owners import Owner
    from leveret.tasks.routing import Queue

    from .batch import OutgoingBatch, OutgoingMessage
    from .operations import Operation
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
    return await declare_queue(OperationChannel(channel), queue)


def is_closed(connection: Connection) -> bool:
    """Return whether a connection is closed permanently, and isn't just reconnecting."""
    return connection_core(connection).state is State.CLOSED


def retry_backoff(last_s: float = RETRY_DELAY_S) -> Backoff:
    """Return the delays between attempts. They start short, because they add to each failover."""
    return Backoff(Random(), last_s=last_s)  # noqa: S311 - only jitter


async def retry_until_quorum(connection: Connection, request: Callable[[], Awaitable[T]]) -> T:
    """Call `request`, and retry it while the cluster has no quorum.

    Raises:
        ClientError: the request failed for another reason, or the connection is closed.
    """
    backoff = None
    while True:
        try:
            return await request()
        except ConnectionClosed as error:
            if is_closed(connection):
                raise
            log.warning("repeating a request to the broker after an error: %s", error)
        backoff = backoff or retry_backoff()
        await current_loop().sleep(backoff.next())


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


class AsyncTransport:
    """An async connection, with a channel for publishing and a record of declared queues."""

    def __init__(self, connection: Connection, channel: Channel) -> None:
        connection.mark_resent(RESENT_HEADER)
        self.connection = connection
        self.channel = channel
        self._planner = PublishPlanner()
        self._numbered_channels: list[Channel] = []
        """Idle channels for batches with reserved numbers. Other messages would use those up."""
        self._direct_replies: tuple[DirectReplyReceiver, Callable[[], None]] | None = None
        """The receiver of direct replies, and a function that publishes a probe to learn the reply
        address. None unless results come from the result stream."""
        self._loop = current_loop()
        self.background = BackgroundTasks()

    @property
    def is_reconnecting(self) -> bool:
        """Whether a request would have to wait for the connection."""
        return not self.connection.is_connected

    async def send_call(self, batch: OutgoingBatch, timeout_s: float) -> None:
        """Publish the messages of a task call within `timeout_s`, asking for a direct reply.

        Raises:
            OperationalError: the broker refused the messages, or didn't confirm them in time.
        """
        if self._direct_replies is not None:
            receiver, send_probe = self._direct_replies
            if receiver.attach_address(batch, self.connection.recoveries):
                send_probe()
        for publisher in batch.step_through_chunks():
            with self._publish_timeout(timeout_s):
                await self.send(batch, publisher=publisher)

    @contextmanager
    def _publish_timeout(self, timeout_s: float) -> Generator[None]:
        try:
            with self._loop.cancel_scope(self._loop.now() + timeout_s) as limit:
                yield
        except ClientError as error:
            raise publish_error(error, timeout_s) from error
        if limit.cancelled_caught:
            raise publish_error(TimeoutError(), timeout_s)

    @property
    def has_stream_index(self) -> bool:
        """Whether the node knows keyed streams."""
        return stream_keys.SERVER_PROPERTY in self.connection.server_properties

    async def run_operation(self, operation: Operation[T]) -> T:
        """Run a multi-step operation on a new channel, and return its result.

        Raises:
            ClientError: the operation failed.
        """
        channel = self.connection.channel()
        open_nowait(channel)
        try:
            return await operation(OperationChannel(channel))
        except trio.Cancelled:  # on trio, `close` would outlast the caller's timeout
            close_nowait(channel)
            raise
        finally:
            await channel.close()

    async def run_operation_with_timeout(self, operation: Operation[T], timeout_s: float) -> T:
        """Run a multi-step operation within `timeout_s`, and return its result.

        Raises:
            OperationalError: the operation failed or timed out.
        """
        with self._publish_timeout(timeout_s):
            return await self.run_operation(operation)

    async def run_until_done(self, operation: Operation[None]) -> None:
        """Run an operation that waits for results, and repeat it after a loss of the connection.

        Raises:
            OperationalError: the operation failed.
        """
        try:
            await retry_until_quorum(self.connection, lambda: self.run_operation(operation))
        except ClientError as error:
            raise _results_error(error) from error

    def start_unattended(
        self, operation: Operation[None], timeout_s: float, *, must_finish: bool = False
    ) -> None:
        """Start an operation whose result nobody waits for, and log its failure.

        must_finish: closing the app waits for it, and its failure is a warning.
        """

        async def run() -> None:
            try:
                await self.run_operation_with_timeout(operation, timeout_s)
            except OperationalError as error:
                level = logging.WARNING if must_finish else logging.DEBUG
                reason = error.__cause__ or error
                log.log(level, "a request about stored results failed: %s", reason)

        if must_finish:
            self.background.finish_soon(run)
        else:
            self.background.start_soon(run)

    async def declare(self, queue: Queue) -> None:
        """Declare a queue, unless this transport has already declared it."""
        for operation in self._planner.queue_declarations(queue):
            await self._declare(operation)

    async def _declare(self, operation: Operation[object]) -> None:
        await retry_until_quorum(self.connection, lambda: operation(OperationChannel(self.channel)))

    def forget_declaration(self, queue: Queue) -> None:
        """Forget that a queue was declared, so that its next use declares it again."""
        self._planner.forget_declaration(queue)

    async def send(
        self,
        batch: OutgoingBatch,
        channel: Channel | None = None,
        *,
        owner: Owner | None = None,
        publisher: tuple[str, int] | None = None,
    ) -> None:
        """Publish a batch, and wait until the broker has confirmed all its messages.

        channel: the channel to use instead of the transport's own.
        publisher: the publisher and first number of a batch that is a single chunk.

        Raises:
            PublishRefused: the broker refused some messages for now. They stay in the batch.
            ClientError: publishing failed permanently.
        """
        refused: list[OutgoingMessage] = []
        refusal: PublishRefused | None = None
        publish = partial(self._publish, channel or self.channel, owner)
        numbered = publisher and partial(self._publish_numbered, publisher)
        for _ in batch.step_through_chunks():
            try:
                await self._planner.send(batch, self._declare_for, publish, numbered)
            except PublishRefused as error:
                refusal = refusal or error
                refused += batch.messages
        batch.messages = refused
        if refusal is not None:
            raise refusal

    async def _declare_for(self, batch: OutgoingBatch) -> None:
        for operation in self._planner.declarations(batch):
            await self._declare(operation)

    async def _publish(
        self, channel: Channel, owner: Owner | None, batch: OutgoingBatch
    ) -> list[ClientError | None]:
        messages = batch.messages
        return await channel.publish_all(
            [
                (one.exchange, one.routing_key, one.properties, one.body, is_mandatory(one))
                for one in messages
            ],
            declare={one.routing_key: one.declare for one in messages if one.declare is not None},
            owner=owner,
        )

    async def _publish_numbered(
        self, publisher: tuple[str, int], batch: OutgoingBatch
    ) -> list[ClientError | None]:
        if not self.connection.capabilities.publisher_renumbering:
            return await self._publish(self.channel, None, batch)
        if self._numbered_channels:
            channel = self._numbered_channels.pop()
        else:
            channel = self.connection.channel(publisher=publisher)
            open_nowait(channel)
        with ExitStack() as on_failure:
            on_failure.callback(close_nowait, channel)  # it may have unconfirmed messages
            set_publisher(channel, publisher)
            errors = await self._publish(channel, None, batch)
            if not any(errors):
                on_failure.pop_all()
                self._numbered_channels.append(channel)
            return errors

    async def consume_results(
        self,
        result_queue: ResultQueue,
        on_result: Callable[[BaseMessage], None],
        on_closed: Callable[[Exception], None],
    ) -> None:
        """Start passing this process's results to `on_result`, in the background.

        `on_closed` is called with the reason if the consumer fails later.

        Raises:
            ClientError: the broker refused the consumer.
        """
        name = result_queue.queue.name
        options = dict(result_queue.consume_options)
        receiver = DirectReplyReceiver(on_result)
        started = Future[None]()

        async def consume() -> None:
            async with self.connection.channel() as channel, AsyncExitStack() as stack:
                await declare_result_queue(OperationChannel(channel), result_queue)
                ack_policy = ResultAckPolicy(result_queue)
                deliveries = await stack.enter_async_context(
                    channel.consume(name, prefetch=RESULT_PREFETCH, **options)
                )
                if result_queue.is_stream:
                    replies = await stack.enter_async_context(
                        channel.consume(DIRECT_REPLY_QUEUE, no_ack=True)
                    )
                    self.background.start_soon(partial(_read_direct_replies, replies, receiver))
                    await channel.publish(b"", name, properties=probe_properties())
                    probe = partial(_send_probe, channel)
                    self._direct_replies = receiver, partial(self.background.start_soon, probe)
                if not started.done():
                    started.set_result(None)
                async for message in deliveries:
                    if message.offset is not None:
                        options["offset"] = message.offset + 1
                    receiver.on_message(message)
                    if ack_policy.should_ack():
                        await message.ack(multiple=True)

        async def keep_consuming() -> None:
            while True:
                try:
                    return await retry_until_quorum(self.connection, consume)
                except ConsumerCancelled:
                    log.warning("queue %s was deleted, so the app declares it again", name)
                    if result_queue.is_stream:
                        options["offset"] = "first"
                except Exception as error:
                    if not started.done():
                        return started.set_exception(error)
                    on_closed(_results_error(error))
                    raise

        self.background.start_soon(keep_consuming)
        await await_future(started)

    async def run_watch(self, watcher: ResultWatcher[Any]) -> None:
        """Run a watcher's consumer, until it is unused.

        Raises:
            OperationalError: the consumer failed.
        """

        def on_message(message: BaseMessage) -> None:
            ack_nowait(message)
            watcher.on_message(message)

        def call_in_loop(function: Callable[[], None]) -> None:
            if self.background.is_in_loop_thread:
                function()
            else:
                with suppress(RuntimeError):  # the loop has ended
                    self._loop.call_soon_threadsafe(function)

        async def consume() -> None:
            async with (
                self.connection.channel() as channel,
                channel.consume(
                    RESULT_STREAM, prefetch=RESULT_PREFETCH, arguments={WATCH_ARGUMENT: True}
                ) as deliveries,
            ):
                send = partial(change_watch, deliveries, watcher.next_request)
                watcher.send_changes = partial(call_in_loop, send)
                await deliveries.hand_to(on_message)

        async def cancel_when_unused() -> None:
            while not watcher.close_if_unused():
                await await_future(watcher.unused)
                await self._loop.sleep(LINGER_S)
            scope.cancel()

        try:
            with self._loop.cancel_scope() as scope:
                self.background.start_soon(cancel_when_unused)
                await retry_until_quorum(self.connection, consume)
        except ClientError as error:
            raise _results_error(error) from error


def _results_error(error: Exception) -> OperationalError:
    return OperationalError(f"this app can no longer receive task results: {error}")


async def _send_probe(channel: Channel) -> None:
    with suppress(ClientError):  # results still arrive through the stream
        await channel.publish(b"", RESULT_STREAM, properties=probe_properties())


async def _read_direct_replies(
    replies: AsyncIterable[BaseMessage], receiver: DirectReplyReceiver
) -> None:
    with suppress(ClientError):  # the stream's consumer gets the same error
        async for message in replies:
            receiver.on_message(message)
