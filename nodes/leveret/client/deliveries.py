"""The messages of a queue, one after the other, for `async for`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final, Self

import trio

from leveret.amqp.fields import Table

from .callbacks import USE_DEF, check_finished, check_sync, is_unfinished
from .core.consumer import UNACKED_AHEAD_MAX, ConsumerCore
from .declarations import Asking
from .errors import ClientError, Misuse, again
from .face import CLOSE_WITHIN_S
from .message import Message
from .waiting import Parking, wait_for

_RESUME_AT: Final = UNACKED_AHEAD_MAX // 2


class Deliveries:
    """The messages of a consumer, from `Channel.consume`. Only one task may iterate them.

    Examples:
        >>> async def main() -> None:
        ...     async with connect(url) as connection, connection.channel() as channel:
        ...         queue = await channel.declare_queue(exclusive=True)
        ...         for text in (b"one", b"two"):
        ...             await channel.publish(text, queue.name)
        ...         async with channel.consume(queue) as deliveries:
        ...             async for message in deliveries:
        ...                 print(message.body)
        ...                 await message.ack()
        ...                 if message.body == b"two":
        ...                     break
        >>> trio.run(main)
        b'one'
        b'two'
    """

    def __init__(
        self,
        channel: Asking,
        queue: str,
        *,
        prefetch: int,
        no_ack: bool,
        exclusive: bool,
        arguments: Table,
        tag: str,
    ) -> None:
        self._channel = channel
        self._queue = queue
        self._prefetch = prefetch
        self._no_ack = no_ack
        self._exclusive = exclusive
        self._arguments = arguments
        self._tag = tag
        self._consumer: ConsumerCore | None = None
        self._parking = Parking()
        self._is_entered = False

    @property
    def buffered(self) -> int:
        """The number of messages that have arrived, but that the program hasn't taken yet."""
        return 0 if self._consumer is None else len(self._consumer.ready)

    async def __aenter__(self) -> Self:
        await self._start()
        self._is_entered = True
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.cancel()

    async def cancel(self) -> None:
        """Cancel the consumer, and requeue the messages that the program hasn't taken.

        `async with` calls this for you. It is shielded from cancellation for up to
        `CLOSE_WITHIN_S`.

        Examples:
            >>> async def main() -> None:
            ...     async with connect(url) as connection, connection.channel() as channel:
            ...         queue = await channel.declare_queue(exclusive=True)
            ...         deliveries = channel.consume(queue)
            ...         with trio.move_on_after(0.1):
            ...             await anext(deliveries)
            ...         await deliveries.cancel()
            >>> trio.run(main)
        """
        consumer = self._consumer
        if consumer is not None and not consumer.is_over:
            with trio.move_on_after(CLOSE_WITHIN_S, shield=True):
                # If the channel or the connection is gone, the consumer is, too.
                with suppress(ClientError):
                    await wait_for(self._channel._core.consumers.cancel(consumer))

    async def _start(self) -> ConsumerCore:
        if self._consumer is not None:
            raise Misuse(
                "a consumer can be started only once: call channel.consume() again to get a new "
                "consumer"
            )
        consumer = self._consumer = self._channel._core.consume(
            self._queue,
            no_ack=self._no_ack,
            exclusive=self._exclusive,
            prefetch=self._prefetch,
            arguments=self._arguments,
            tag=self._tag,
        )
        try:
            await wait_for(consumer.started)
        except BaseException:
            self._leave()
            raise
        return consumer

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message:
        """The next message. A checkpoint when there is none yet, else a point of cancellation.

        If it is cancelled the consumer ends, unless it is in an `async with`: there a timeout
        around `anext` is just that.
        """
        consumer = self._consumer or await self._start()
        ready = consumer.ready
        try:
            if ready:
                await trio.lowlevel.checkpoint_if_cancelled()
            while not ready:
                if consumer.is_over:
                    if consumer.error is None:
                        raise StopAsyncIteration
                    raise again(consumer.error) from None
                if self._parking.is_taken:
                    raise Misuse(
                        "two trio tasks are reading from this consumer at the same time. Give "
                        "each task its own consumer"
                    )
                consumer.notify = self._parking.wake
                await self._parking.wait()
        except trio.Cancelled:
            if not self._is_entered:
                # Nothing else would tell that the loop is over.
                self._leave()
            raise
        message = ready.popleft()
        if self._no_ack and len(ready) == _RESUME_AT:
            self._channel._connection._resume_reading()
        return message  # type: ignore[return-value]  # the connection's core makes this kind

    async def hand_to(self, take: Callable[[Message], object]) -> None:
        """Call `take` with each message as it arrives, until the consumer ends.

        Use this inside `async with`, instead of a loop. It is faster, because the connection's
        reader calls `take` directly. `take` must not raise.

        Raises:
            ClientError: for the same reasons as a loop.
            Misuse: `take` is async, or has returned something that needs to be awaited.

        Examples:
            >>> async def main() -> None:
            ...     async with connect(url) as connection, connection.channel() as channel:
            ...         queue = await channel.declare_queue(exclusive=True)
            ...         await channel.publish(b"one", queue.name)
            ...         async with channel.consume(queue, no_ack=True) as deliveries:
            ...             with trio.move_on_after(0.1):
            ...                 await deliveries.hand_to(lambda message: print(message.body))
            >>> trio.run(main)
            b'one'
        """
        check_sync(take, "take")
        consumer = self._consumer or await self._start()

        returned: list[object] = []

        def look() -> None:
            while consumer.ready:
                result = take(consumer.ready.popleft())  # type: ignore[arg-type]  # it's this kind
                if result is not None and is_unfinished(result):
                    returned.append(result)  # raising here would end the connection's reader
                    break
            if consumer.is_over or returned:
                self._parking.wake()
            else:
                consumer.notify = look

        look()
        self._channel._connection._resume_reading()
        try:
            while not consumer.is_over and not returned:
                await self._parking.wait()
        finally:
            consumer.notify = None
        if returned:
            check_finished(returned[0], USE_DEF)
        if consumer.error is not None:
            raise again(consumer.error) from None

    def _leave(self) -> None:
        """Have the consumer end without waiting for it."""
        consumer = self._consumer
        if consumer is not None and not consumer.is_over:
            self._channel._core.consumers.cancel(consumer)

    def __del__(self) -> None:
        # Left by `break` or an exception without `async with`: nobody takes the messages any more.
        consumer = self._consumer
        if consumer is not None and not consumer.is_over:
            # Collected by another thread, or after the loop's end: the channel's end is its end.
            with suppress(ClientError, RuntimeError):
                self._leave()
