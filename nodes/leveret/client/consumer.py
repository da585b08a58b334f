"""`Consumer`, which passes decoded messages to a handler, retries failures, and stops cleanly.

What becomes of a failed message is said in `handling`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from . import tracing
from .callbacks import USE_BLOCKING, check_callable, check_finished
from .channel import Channel
from .connection import Connection
from .errors import ClientError, Misuse, NotFound
from .handling import (
    ConsumerFace,
    ConsumerStatistics,
    Undecodable,
    dead_letter,
    failures_of,
    log_failure,
    log_unsettled,
    once_more,
    value_of,
)
from .message import Message

Handler = Callable[[object, Message], Awaitable[object]]


class Consumer(ConsumerFace[Connection, Handler]):
    """Calls a handler for each message of a queue, while `run` runs.

    The handler is an `async def handle(value, message)`. If it returns, the message is
    acknowledged. If it raises an `Exception`, the message is retried. It may also settle the
    message itself.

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
        self._misuse: Misuse | None = None
        self._consuming = trio.CancelScope()
        self._slots = trio.Semaphore(self._concurrency)
        self._stopping = trio.Event()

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
        self._stopping = trio.Event()
        self._misuse, self._consuming = None, trio.CancelScope()
        failure: ClientError | None = None
        async with self._connection.channel() as channel:
            await self._prepare(channel)
            shelter = trio.CancelScope(shield=True)
            async with trio.open_nursery() as nursery:
                handlings = await nursery.start(self._shelter, shelter)
                try:
                    with self._consuming:
                        await self._consume(channel, handlings)
                except ClientError as error:
                    failure = error  # raised outside, where no nursery puts it into a group
                finally:
                    self._stopping.set()
                    shelter.deadline = trio.current_time() + self._drain_s
        if failure := failure or self._misuse:
            raise failure

    async def _prepare(self, channel: Channel) -> None:
        """Have the queue for dead letters, however it was declared."""
        if self._dead_letter:
            try:
                await channel.declare_queue(self._dead_letter, passive=True)
            except NotFound:
                await channel.declare_queue(self._dead_letter)

    async def _shelter(
        self, scope: trio.CancelScope, task_status: trio.TaskStatus[trio.Nursery]
    ) -> None:
        """Where the handlings live: out of reach of the cancellation that ends `run`."""
        with scope:
            async with trio.open_nursery() as handlings:
                task_status.started(handlings)
                await self._stopping.wait()

    async def _consume(self, channel: Channel, handlings: trio.Nursery) -> None:
        prefetch = self._concurrency + self._held_max
        async with channel.consume(self._queue, prefetch=prefetch) as deliveries:
            async for message in deliveries:
                self._received += 1
                await self._slots.acquire()
                handlings.start_soon(self._handle, channel, message)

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
            dead=self._dead,
            running=self._concurrency - self._slots.value,
            held=self._held,
        )

    async def _handle(self, channel: Channel, message: Message) -> None:
        """Handle one message and settle it."""
        try:
            if self._misuse is not None:
                return
            error = await self._attempt(message)
        except Misuse as misuse:
            # Retrying wouldn't help. The message returns to its queue when the channel closes.
            self._misuse = misuse
            self._consuming.cancel()
            return
        finally:
            self._slots.release()
        try:
            if error is None:
                self._succeeded += 1
                if not message.is_settled:
                    await message.ack()
                return
            self._failed += 1
            failures = failures_of(message) + 1
            log_failure(self._queue, failures, error)
            if message.is_settled:
                return
            if isinstance(error, Undecodable) or failures >= self._retry.attempts:
                await self._give_up(channel, message, failures, error)
            else:
                await self._try_again(channel, message, failures)
        except ClientError as failed:
            # It is not settled, so it comes again, to us or to another consumer.
            log_unsettled(self._queue, failed)

    async def _attempt(self, message: Message) -> Exception | None:
        """Run the handler; what it raised. Raises Misuse if it is of the wrong kind."""
        try:
            value = value_of(message, self._serializers)
        except Undecodable as error:
            return error
        try:
            with tracing.processing(message, self._queue):
                handling: object = self._handler(value, message)
                result = await handling if isinstance(handling, Awaitable) else None
        except Exception as error:  # noqa: BLE001 - a handler may raise anything, it is retried
            return error
        if not isinstance(handling, Awaitable):
            raise Misuse(
                f"the handler is not async: it returned a {type(handling).__name__}, which cannot "
                f"be awaited. {USE_BLOCKING}"
            )
        if result is not None:
            check_finished(result, "Add the missing await")
        return None

    async def _try_again(self, channel: Channel, message: Message, failures: int) -> None:
        self._held += 1
        with trio.move_on_after(self._retry.delay(failures, self._rng)):
            await self._stopping.wait()
        self._held -= 1
        if self._stopping.is_set():
            await message.nack()
            return
        await channel.publish(message.body, self._queue, properties=once_more(message, failures))
        await message.ack()
        self._retried += 1

    async def _give_up(
        self, channel: Channel, message: Message, failures: int, error: Exception
    ) -> None:
        self._dead += 1
        if not self._dead_letter:
            await message.reject()
            return
        properties = dead_letter(message, failures, error, self._queue)
        await channel.publish(
            message.body, self._dead_letter, properties=properties, mandatory=True
        )
        await message.ack()
