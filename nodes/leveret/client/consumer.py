"""`Consumer`, which passes decoded messages to a handler, retries failures, and stops cleanly.

`base_consumer` defines what happens to a failed message.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from . import tracing
from .base_consumer import (
    BaseConsumer,
    ConsumerStatistics,
    Undecodable,
    dead_letter_properties,
    failure_count,
    log_failure,
    log_unsettled,
    retry_properties,
)
from .callbacks import USE_BLOCKING_ADVICE, check_callable, check_handler_result
from .channel import Channel
from .connection import Connection
from .errors import ClientError, Misuse, NotFound
from .loops import Nursery, Semaphore
from .message import Message

Handler = Callable[[Any, Message], Awaitable[object]]


class Consumer(BaseConsumer[Connection, Handler]):
    """Calls a handler for each message of a queue, while `run` runs.

    The handler is an `async def handle(value, message)`. If it returns, the message is
    acknowledged. If it raises an `Exception`, the message is retried. It may also settle the
    message itself. If `value` is annotated with a class such as a dataclass or a pydantic model,
    the handler gets an instance of it.

    Examples:
        >>> async def main() -> None:
        ...     async with connect(url) as connection:
        ...         async with connection.channel() as channel:
        ...             await channel.declare_queue("orders.new")
        ...         async with Producer(connection, "orders.new") as producer:
        ...             await producer.send({"order": 7})
        ...         async with trio.open_nursery() as nursery:
        ...             async def handle(order: object, message: Message) -> None:
        ...                 print(order)
        ...                 nursery.cancel_scope.cancel()
        ...             await Consumer(connection, "orders.new", handle, concurrency=10).run()
        >>> trio.run(main)
        {'order': 7}
    """

    def _set_up(self) -> None:
        check_callable(self._handler, "the handler")
        self._misuse_error: Misuse | None = None
        self._running_count = 0

    async def run(self) -> None:
        """Handle messages until this call is cancelled.

        Then waiting messages return to the queue, and running handlers get `drain_s` to finish.
        After that, they are cancelled, and their messages return too.

        Raises:
            ClientError: the queue is missing or was deleted, or the connection is closed.
            Misuse: the handler isn't async, or returned an awaitable. Its message is requeued.

        Examples:
            >>> async def main() -> None:
            ...     async def handle(value: object, message: Message) -> None:
            ...         print(value)
            ...     async with connect(url) as connection:
            ...         try:
            ...             await Consumer(connection, "nobody-has-this-one", handle).run()
            ...         except NotFound as error:
            ...             print(error.reply_code)
            >>> trio.run(main)
            404
        """
        failure: ClientError | None = None
        async with self._connection.channel() as channel:
            loop = channel._loop
            self._stopping = loop.event()
            self._misuse_error, self._consume_scope = None, loop.cancel_scope()
            await self._ensure_dead_letter_queue(channel)
            async with loop.open_shielded_nursery() as handler_nursery:
                try:
                    with self._consume_scope:
                        await self._consume(channel, handler_nursery)
                except ClientError as error:
                    # It is raised later, so that it isn't wrapped in an exception group.
                    failure = error
                finally:
                    self._stopping.set()
                    handler_nursery.cancel_scope.deadline = loop.now() + self._drain_timeout_s
        if failure := failure or self._misuse_error:
            raise failure

    async def _ensure_dead_letter_queue(self, channel: Channel) -> None:
        """Declare the dead-letter queue if it doesn't exist.

        An existing queue keeps its arguments.
        """
        if self._dead_letter_queue:
            try:
                await channel.declare_queue(self._dead_letter_queue, passive=True)
            except NotFound:
                await channel.declare_queue(self._dead_letter_queue)

    async def _consume(self, channel: Channel, handler_nursery: Nursery) -> None:
        prefetch = self._concurrency + self._held_max
        slots = channel._loop.semaphore(self._concurrency)
        async with channel.consume(self._queue, prefetch=prefetch) as deliveries:
            async for message in deliveries:
                self._received += 1
                await slots.acquire()
                self._running_count += 1
                handler_nursery.start_soon(self._handle_message, channel, message, slots)

    def statistics(self) -> ConsumerStatistics:
        """Return how many messages were handled, and with which outcome.

        Examples:
            >>> async def main() -> None:
            ...     async def handle(value: object, message: Message) -> None:
            ...         print(value)
            ...     async with connect(url) as connection:
            ...         print(Consumer(connection, "orders", handle).statistics().running)
            >>> trio.run(main)
            0
        """
        return ConsumerStatistics(
            received=self._received,
            succeeded=self._succeeded,
            failed=self._failed,
            retried=self._retried,
            dead=self._dead_lettered,
            running=self._running_count,
            held=self._awaiting_retry_count,
        )

    async def _handle_message(self, channel: Channel, message: Message, slots: Semaphore) -> None:
        """Call the handler for one message, then acknowledge, retry or dead-letter the message."""
        try:
            if self._misuse_error is not None:
                return
            error = await self._call_handler(message)
        except Misuse as misuse:
            # Retrying wouldn't help. The message returns to its queue when the channel closes.
            self._misuse_error = misuse
            self._consume_scope.cancel()
            return
        finally:
            self._running_count -= 1
            slots.release()
        try:
            if error is None:
                self._succeeded += 1
                if not message.is_settled:
                    await message.ack()
                return
            self._failed += 1
            failures = failure_count(message) + 1
            log_failure(self._queue, failures, error)
            if message.is_settled:
                return
            if isinstance(error, Undecodable) or failures >= self._retry.attempts:
                await self._dead_letter_or_reject(channel, message, failures, error)
            else:
                await self._retry_later(channel, message, failures)
        except ClientError as failed:
            # The message stays unacknowledged, so the broker redelivers it.
            log_unsettled(self._queue, failed)

    async def _call_handler(self, message: Message) -> Exception | None:
        """Run the handler, and return its exception or None.

        Raise Misuse if the handler isn't async.
        """
        try:
            value = self._decode(message)
            with tracing.processing(message, self._queue):
                handling: object = self._handler(value, message)
                result = await handling if isinstance(handling, Awaitable) else None
        except Exception as error:  # noqa: BLE001 - a handler may raise anything, it is retried
            return error
        except BaseException as error:
            if not self._connection._loop.is_stray_cancellation(error):
                raise
            failure = RuntimeError("the handler awaited a task or future that was cancelled")
            failure.__cause__ = error
            return failure
        if not isinstance(handling, Awaitable):
            raise Misuse(
                f"the handler is not async: it returned a {type(handling).__name__}, which cannot "
                f"be awaited. {USE_BLOCKING_ADVICE}"
            )
        if result is not None:
            check_handler_result(result, "Add the missing await")
        return None

    async def _retry_later(self, channel: Channel, message: Message, failures: int) -> None:
        self._awaiting_retry_count += 1
        loop = channel._loop
        with loop.cancel_scope(loop.now() + self._retry.delay(failures, self._rng)):
            await self._stopping.wait()
        self._awaiting_retry_count -= 1
        if self._stopping.is_set():
            await message.nack()
            return
        await channel.publish(
            message.body, self._queue, properties=retry_properties(message, failures)
        )
        await message.ack()
        self._retried += 1

    async def _dead_letter_or_reject(
        self, channel: Channel, message: Message, failures: int, error: Exception
    ) -> None:
        self._dead_lettered += 1
        if not self._dead_letter_queue:
            await message.reject()
            return
        properties = dead_letter_properties(message, failures, error, self._queue)
        await channel.publish(
            message.body, self._dead_letter_queue, properties=properties, mandatory=True
        )
        await message.ack()
