"""The messages of a queue, one after the other, for `for`."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, Self

from leveret.client.callbacks import USE_DEF, check_finished, check_sync
from leveret.client.core.consumer import ConsumerCore
from leveret.client.errors import ClientError, again
from leveret.client.face import CLOSE_WITHIN_S

from .declarations import Asking
from .message import Message

_FLUSH_AT: Final = 32
"""Acknowledgements that are told at once, though there are more messages to take."""


class Deliveries:
    """The messages of a consumer, from `Channel.consume`.

    The consumer is cancelled at the end of a `with` block, or when nothing refers to this object
    any more. So a loop over `channel.consume(…)` cancels it, however the loop ends.

    Examples:
        >>> with connect(url) as connection, connection.channel() as channel:
        ...     queue = channel.declare_queue(exclusive=True)
        ...     channel.publish(b"one", queue.name)
        ...     with channel.consume(queue) as deliveries:
        ...         message = next(deliveries)
        ...         print(message.body, message.ack())
        b'one' True
    """

    def __init__(self, channel: Asking, core: ConsumerCore, timeout_s: float) -> None:
        self._channel = channel
        self._core = core
        self._timeout_s = timeout_s
        self._connection = channel._connection
        self._waiters: list[threading.Lock] = []
        self._is_entered = False
        self._is_handed_over = False

    @property
    def buffered(self) -> int:
        """The number of messages that have arrived, but that the program hasn't taken yet."""
        return len(self._core.ready)

    @property
    def error(self) -> ClientError | None:
        """The error that ended the consumer, if any."""
        return self._core.error

    def __enter__(self) -> Self:
        self._is_entered = True
        return self

    def __exit__(self, *_: object) -> None:
        self.cancel()

    def cancel(self) -> None:
        """Cancel the consumer, end its loops, and requeue the messages that nobody has taken.

        Any thread may call this.

        Examples:
            >>> with connect(url) as connection, connection.channel() as channel:
            ...     deliveries = channel.consume(channel.declare_queue(exclusive=True))
            ...     deliveries.cancel()
            ...     print(list(deliveries))
            []
        """
        _cancel(self._channel, self._core)

    def __del__(self) -> None:
        if self._core.is_over or self._is_handed_over:
            return
        # The garbage collector may call this at any point, even in a thread that is changing the
        # core at this moment: so another thread cancels, and waits for the lock if it has to.
        canceller = threading.Thread(target=_cancel, args=(self._channel, self._core), daemon=True)
        with suppress(RuntimeError):  # the program ends, and so do its connections
            canceller.start()
            if not self._connection._is_locked_here():
                canceller.join(CLOSE_WITHIN_S)

    def __iter__(self) -> Iterator[Message]:
        return self

    def __next__(self) -> Message:
        """The next message; waits for it.

        An exception that ends the wait, such as KeyboardInterrupt, cancels the consumer, unless it
        is in a `with`.
        """
        ready = self._core.ready
        deadline: float | None = None
        try:
            while True:
                try:
                    message = ready.popleft()
                except IndexError:
                    pass
                else:
                    if len(self._channel._core.settlements.life.acks) >= _FLUSH_AT:
                        with self._connection._lock:
                            self._connection._flush()
                    return message  # type: ignore[return-value]  # the core makes this kind
                if deadline is None:
                    deadline = time.monotonic() + self._timeout_s
                self._wait(deadline)
        except (StopIteration, ClientError):
            raise
        except BaseException:
            # The traceback refers to this object, so `__del__` would come too late.
            if not self._is_entered:
                self.cancel()
            raise

    def _wait(self, deadline: float) -> None:
        """Wait until there is something to look at.

        Raises:
            StopIteration: nothing more comes, or nothing came in time.
            ClientError: why nothing more comes.
        """
        ready = self._core.ready
        woken = threading.Lock()
        woken.acquire()
        with self._connection._lock:
            self._connection._flush()
            if ready:
                return
            if self._core.is_over:
                if self._core.error is None:
                    raise StopIteration
                raise again(self._core.error)
            self._waiters.append(woken)
            self._core.notify = self._wake
        left_s = deadline - time.monotonic()
        if left_s == float("inf"):
            woken.acquire()
        elif not woken.acquire(timeout=max(left_s, 0)):
            with self._connection._lock:
                if ready:
                    return
                if woken in self._waiters:
                    self._waiters.remove(woken)
                if not self._waiters:
                    self._core.notify = None  # it refers to this object
                raise StopIteration

    def hand_to(self, take: Callable[[Message], object], ended: Callable[[], None]) -> None:
        """Call `take` with each message as it arrives, instead of using a loop.

        `take` runs in the connection's thread, which saves a thread switch, so it must not block.
        If it raises, the connection closes. `ended` is called when the consumer has ended.

        Examples:
            >>> with connect(url) as connection, connection.channel() as channel:
            ...     queue = channel.declare_queue(exclusive=True)
            ...     came = threading.Event()
            ...     deliveries = channel.consume(queue, no_ack=True)
            ...     deliveries.hand_to(lambda message: came.set(), lambda: None)
            ...     channel.publish(b"one", queue.name)
            ...     came.wait(10)
            True
        """
        check_sync(take, "take")
        check_sync(ended, "ended")
        core = self._core

        def look() -> None:
            try:
                while core.ready:
                    result = take(core.ready.popleft())  # type: ignore[arg-type]  # it's this kind
                    if result is not None:
                        check_finished(result, USE_DEF)
            finally:
                if core.is_over:
                    ended()
                else:
                    core.notify = look

        self._is_handed_over = True

        with self._connection._lock:
            look()

    def _wake(self) -> None:
        waiters, self._waiters = self._waiters, []
        for woken in waiters:
            woken.release()


def _cancel(channel: Asking, consumer: ConsumerCore) -> None:
    """End a consumer, and wait for the broker's answer."""
    connection = channel._connection
    with connection._lock:
        if consumer.is_over:
            return
        call = channel._core.consumers.cancel(consumer)
        connection._flush()
    with suppress(ClientError):
        connection._wait(call, CLOSE_WITHIN_S)
