"""`Consumer`, which passes decoded messages to a handler, retries failures, and stops cleanly.

`leveret.client.base_consumer` defines what happens to a failed message. `run` starts handler
threads, and one thread that holds failed messages until their retry. The caller's thread waits for
the end and cleans up. The threads communicate only through queues, so `stop` is safe anywhere, even
in a signal handler.
"""

from __future__ import annotations

import heapq
import itertools
import threading
import time
from collections.abc import Callable, Iterable
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple, TypeVar

from leveret.client import tracing
from leveret.client.base_consumer import (
    BaseConsumer,
    ConsumerStatistics,
    Undecodable,
    dead_letter_properties,
    failure_count,
    log_failure,
    log_unsettled,
    retry_properties,
)
from leveret.client.callbacks import USE_ASYNC_ADVICE, check_handler_result, check_sync
from leveret.client.errors import ClientError, NotFound

from .channel import Channel
from .connection import Connection
from .deliveries import Deliveries
from .message import Message

Handler = Callable[[Any, Message], object]


T = TypeVar("T")


class Consumer(BaseConsumer[Connection, Handler]):
    """Calls a handler in threads for each message of a queue, from `run` until `stop`.

    The handler is a `def handle(value, message)`. If it returns, the message is acknowledged. If it
    raises an `Exception`, the message is retried. It may also settle the message itself. If `value`
    is annotated with a class such as a dataclass or a pydantic model, the handler gets an instance.

    Examples:
        >>> with connect(url) as connection:
        ...     queue = connection.channel().declare_queue("orders.threads")
        ...     with Producer(connection, "orders.threads") as producer:
        ...         producer.send({"order": 7})
        ...     def handle(order, message):
        ...         print(order)
        ...         consumer.stop()
        ...     consumer = Consumer(connection, "orders.threads", handle, concurrency=4)
        ...     consumer.run()
        {'order': 7}
    """

    def _set_up(self) -> None:
        check_sync(self._handler, "the handler", USE_ASYNC_ADVICE)
        self._stop_reasons: SimpleQueue[BaseException | None] = SimpleQueue()
        """The queue on which `run` waits: it gets the exception to raise, or None from `stop`."""
        self._counter_lock = threading.Lock()
        self._running_handlers = 0

    def run(self) -> None:
        """Handle messages until `stop`, or until an exception such as `KeyboardInterrupt`.

        Then waiting messages return to the queue, and running handlers get `drain_s` to finish. A
        slower handler keeps running, but its message returns to the queue.

        Raises:
            ClientError: the queue is missing or was deleted, or the connection is closed.
            Misuse: the handler returned an awaitable. Its message is requeued.
            BaseException: a handler raised something that isn't an `Exception`, such as
                `SystemExit`.

        Examples:
            >>> with connect(url) as connection:
            ...     try:
            ...         Consumer(connection, "nobody-has-this-one", print).run()
            ...     except NotFound as error:
            ...         print(error.reply_code)
            404
        """
        with self._connection.channel() as channel:
            self._ensure_dead_letter_queue(channel)
            retries: SimpleQueue[_PendingRetry | None] = SimpleQueue()
            prefetch = self._concurrency + self._held_max
            deliveries = channel.consume(self._queue, prefetch=prefetch)
            handlers = [
                _start_thread("handler", self._handler_loop, channel, deliveries, retries)
                for _ in range(self._concurrency)
            ]
            retry_thread = _start_thread("holder", self._retry_loop, channel, retries)
            failure: BaseException | None = None
            try:
                failure = _get_with_timeout(self._stop_reasons, float("inf"))
            finally:
                deadline = time.monotonic() + self._drain_timeout_s
                deliveries.cancel()
                _join_all(handlers, deadline)
                retries.put(None)
                _join_all([retry_thread], deadline)
                while not self._stop_reasons.empty():
                    self._stop_reasons.get()  # only the first reason is raised
        if failure is not None:
            raise failure

    def stop(self) -> None:
        """Make `run` return. Any thread or signal handler may call this, even before `run`.

        Examples:
            >>> with connect(url) as connection:
            ...     queue = connection.channel().declare_queue("orders.threads")
            ...     consumer = Consumer(connection, "orders.threads", print)
            ...     consumer.stop()
            ...     consumer.run()
        """
        self._stop_reasons.put(None)

    def statistics(self) -> ConsumerStatistics:
        """Return how many messages were handled, and with which outcome.

        Examples:
            >>> with connect(url) as connection:
            ...     print(Consumer(connection, "orders.threads", print).statistics().running)
            0
        """
        with self._counter_lock:
            return ConsumerStatistics(
                received=self._received,
                succeeded=self._succeeded,
                failed=self._failed,
                retried=self._retried,
                dead=self._dead_lettered,
                running=self._running_handlers,
                held=self._awaiting_retry_count,
            )

    def _ensure_dead_letter_queue(self, channel: Channel) -> None:
        """Declare the dead-letter queue if it doesn't exist.

        An existing queue keeps its arguments.
        """
        if self._dead_letter_queue:
            try:
                channel.declare_queue(self._dead_letter_queue, passive=True)
            except NotFound:
                channel.declare_queue(self._dead_letter_queue)

    # Handler threads

    def _handler_loop(
        self, channel: Channel, deliveries: Deliveries, retries: SimpleQueue[_PendingRetry | None]
    ) -> None:
        """Handle messages one at a time, until the consumer ends."""
        try:
            for message in deliveries:
                with self._counter_lock:
                    self._received += 1
                    self._running_handlers += 1
                try:
                    error = self._call_handler(message)
                finally:
                    with self._counter_lock:
                        self._running_handlers -= 1
                self._settle(channel, message, error, retries)
        except BaseException as error:  # noqa: BLE001 - it is raised by `run`
            self._stop_reasons.put(error)

    def _call_handler(self, message: Message) -> Exception | None:
        """Run the handler, and return its exception or None."""
        try:
            value = self._decode(message)
            with tracing.processing(message, self._queue):
                result = self._handler(value, message)
        except Exception as error:  # noqa: BLE001 - a handler may raise anything, it is retried
            return error
        if result is not None:
            check_handler_result(result, USE_ASYNC_ADVICE)
        return None

    def _settle(
        self,
        channel: Channel,
        message: Message,
        error: Exception | None,
        retries: SimpleQueue[_PendingRetry | None],
    ) -> None:
        try:
            if error is None:
                with self._counter_lock:
                    self._succeeded += 1
                if not message.is_settled:
                    message.ack()
                return
            with self._counter_lock:
                self._failed += 1
            failures = failure_count(message) + 1
            log_failure(self._queue, failures, error)
            if message.is_settled:
                return
            if isinstance(error, Undecodable) or failures >= self._retry.attempts:
                self._dead_letter_or_reject(channel, message, failures, error)
                return
            with self._counter_lock:
                self._awaiting_retry_count += 1
                delay_s = self._retry.delay(failures, self._rng)
            retries.put(
                _PendingRetry(
                    time.monotonic() + delay_s, next(_retry_tiebreakers), message, failures
                )
            )
        except ClientError as failed:
            self._log_unsettled(failed)

    def _dead_letter_or_reject(
        self, channel: Channel, message: Message, failures: int, error: Exception
    ) -> None:
        with self._counter_lock:
            self._dead_lettered += 1
        if not self._dead_letter_queue:
            message.reject()
            return
        properties = dead_letter_properties(message, failures, error, self._queue)
        channel.publish(
            message.body, self._dead_letter_queue, properties=properties, mandatory=True
        )
        message.ack()

    # The retry thread

    def _retry_loop(self, channel: Channel, retries: SimpleQueue[_PendingRetry | None]) -> None:
        """Republish each failed message when its retry is due. On stop, requeue all that remain."""
        waiting: list[_PendingRetry] = []
        while True:
            due_s = waiting[0].due_at_s - time.monotonic() if waiting else float("inf")
            try:
                arrived = _get_with_timeout(retries, due_s)
            except Empty:
                self._retry_or_requeue(heapq.heappop(waiting), channel)
                continue
            if arrived is None:
                break
            heapq.heappush(waiting, arrived)
        for one in waiting:
            self._retry_or_requeue(one, None)

    def _retry_or_requeue(self, retry: _PendingRetry, channel: Channel | None) -> None:
        """Republish a message for its retry. If `channel` is None, requeue it instead."""
        message = retry.message
        with self._counter_lock:
            self._awaiting_retry_count -= 1
        try:
            if channel is None:
                message.nack()
                return
            properties = retry_properties(message, retry.failures)
            channel.publish(message.body, self._queue, properties=properties)
            message.ack()
        except ClientError as failed:
            self._log_unsettled(failed)
        else:
            with self._counter_lock:
                self._retried += 1

    def _log_unsettled(self, error: ClientError) -> None:
        # The message stays unacknowledged, so the broker redelivers it.
        log_unsettled(self._queue, error)


class _PendingRetry(NamedTuple):
    """A failed message, and the time of its next attempt."""

    due_at_s: float
    tiebreaker: int
    message: Message
    failures: int


_retry_tiebreakers = itertools.count()


def _get_with_timeout(source: SimpleQueue[T], timeout_s: float) -> T:
    """Return the next item of a `SimpleQueue`, whose `put` is safe in signal handlers.

    Raises:
        Empty: no item arrived in time.
    """
    return source.get(timeout=None if timeout_s == float("inf") else max(timeout_s, 0))


def _start_thread(role: str, target: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(
        target=target, args=arguments, name=f"leveret.client {role}", daemon=True
    )
    thread.start()
    return thread


def _join_all(threads: Iterable[threading.Thread], deadline_s: float) -> None:
    for thread in threads:
        thread.join(max(deadline_s - time.monotonic(), 0))
