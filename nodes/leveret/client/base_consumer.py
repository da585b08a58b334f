"""The base of the async and blocking consumers: options, counters, and the choice of an outcome.

`outcomes` describes the outcomes. The subclasses only run handlers, and wait.
"""

from __future__ import annotations

import inspect
import logging
import traceback
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from leveret.amqp import Properties

from . import outcomes
from .decoding import Decoder, Undecodable
from .errors import AccessRefused, ClientError, NotFound
from .outcomes import AnyChannel, completed
from .serializers import DEFAULT_SERIALIZERS
from .typed_values import annotations_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.amqp.fields import Table

    from .core.message import BaseMessage
    from .serializers import Serializer

C = TypeVar("C")
H = TypeVar("H", bound=Callable[..., object])

log = logging.getLogger("leveret.client")

ATTEMPTS_HEADER: Final = "x-leveret-attempts"
"""The header that counts the failed attempts to handle a message."""
ERROR_HEADER: Final = "x-leveret-error"
"""The header that holds the last error of a dead-lettered message."""
ORIGIN_QUEUE_HEADER: Final = "x-leveret-queue"
"""The header that names the queue that a dead-lettered message came from."""
EXCHANGE_HEADER: Final = "x-leveret-exchange"
ROUTING_KEY_HEADER: Final = outcomes.ROUTING_KEY_HEADER
"""The header with the original routing key of a failed message."""
_ERROR_LENGTH_MAX: Final = 1_000
_UNKEPT_DELAY_MIN_S: Final = 1.0
_COUNTS_MAX: Final = 10_000
_WIDENING_MAX: Final = 64
_PREFETCH_MAX: Final = 65_535
_HOLD_MAX_S: Final = 60.0
"""Longer series of retries could reach a consumer timeout that the broker doesn't reveal."""


@dataclass(frozen=True)
class Retry:
    """How often and when a failed message is handled again.

    - `attempts`: the total number of attempts; 1 means no retry.
    - `delay_s`: the delay before the second attempt.
    - `factor`: each further delay is this many times longer, up to `delay_max_s`.
    - `jitter`: the fraction of each delay that is random.

    Examples:
        >>> retry = Retry(attempts=5, delay_s=1, factor=3, delay_max_s=5, jitter=0)
        >>> [retry.delay(failures, Random(1)) for failures in (1, 2, 3)]
        [1.0, 3.0, 5.0]
    """

    attempts: int = 5
    delay_s: float = 1.0
    factor: float = 2.0
    delay_max_s: float = 60.0
    jitter: float = 0.2

    def delay(self, failures: int, rng: Random) -> float:
        """Return the delay in seconds before the next attempt, after `failures` failures.

        Examples:
            >>> 0.8 <= Retry(delay_s=1, jitter=0.2).delay(1, Random(1)) <= 1
            True
        """
        try:
            delay_s = min(self.delay_s * self.factor ** (failures - 1), self.delay_max_s)
        except OverflowError:
            delay_s = self.delay_max_s
        return delay_s * (1 - self.jitter * rng.random())


@dataclass(frozen=True)
class ConsumerStatistics:
    """The counters of a `Consumer`.

    Examples:
        >>> ConsumerStatistics(3, 2, 1, 1, 0, 0, 0).succeeded
        2
    """

    received: int
    succeeded: int
    failed: int
    """The number of handler calls that raised an exception."""
    retried: int
    """The number of messages that were handled again after a failure."""
    dead: int
    """The number of messages that were kept, dead-lettered or dropped after their last attempt."""
    running: int
    held: int
    """The number of failed messages that are waiting for their next attempt."""


def _value_annotation(handler: Callable[..., object]) -> object:
    """Return the annotation of a handler's first parameter, or `object` if it has none."""
    try:
        name = next(iter(inspect.signature(handler).parameters), "")
    except (TypeError, ValueError, NameError):  # a built-in, or an unresolvable annotation
        return object
    return annotations_of(handler).get(name, object)


def log_failure(queue: str, failures: int, error: Exception) -> None:
    """Log a handler's exception with its traceback, because it isn't raised anywhere else."""
    fields = {"queue": queue, "failures": failures, "error": error}
    text = "could not process a message from the queue %r (attempt %d): %s: %s"
    stack = None if isinstance(error, Undecodable) else error
    log.warning(text, queue, failures, type(error).__name__, error, extra=fields, exc_info=stack)


def failure_count(message: BaseMessage) -> int:
    """Return the number of earlier failed attempts to handle a message."""
    failures = message.headers.get(ATTEMPTS_HEADER, 0)
    return failures if isinstance(failures, int) and 0 <= failures < 1 << 31 else 0


def _may_be_from_stream(message: BaseMessage) -> bool:
    """Return whether a message must not be rejected, and may never be delivered again."""
    return message.offset is not None


def is_superseded(message: BaseMessage) -> bool:
    """Return whether the broker has taken a message back, and will deliver it again."""
    return message.is_stale and not _may_be_from_stream(message)


def _with_headers(message: BaseMessage, extra_headers: Table) -> Properties:
    """Copy a message's properties, adding `extra_headers` and its original destination."""
    properties = Properties.read(message.header).copy()
    origin: Table = {EXCHANGE_HEADER: message.exchange, ROUTING_KEY_HEADER: message.routing_key}
    properties.headers = {**origin, **(properties.headers or {}), **extra_headers}
    return properties


class BaseConsumer(Generic[C, H]):
    """The base class of both `Consumer` classes, with their options and counters."""

    def __init__(
        self,
        connection: C,
        queue: str,
        handler: H,
        *,
        concurrency: int = 10,
        held_max: int = 100,
        retry: Retry | None = None,
        dead_letter: str = "",
        keep_failed: bool = True,
        serializers: Sequence[Serializer] = DEFAULT_SERIALIZERS,
        strict: bool = False,
        drain_s: float = 30.0,
        rng: Random | None = None,
    ) -> None:
        """Prepare a consumer of `queue`.

        - `concurrency`: how many handlers run at a time.
        - `held_max`: how many failed messages may wait for a retry at a time. If they can't move
          to the end of their queue, it grows up to 64 times.
        - `retry`: see `Retry`.
        - `dead_letter`: the queue for messages whose last attempt failed. Without it, they go to
          the queue's dead-letter exchange, or else are kept as failed calls.
        - `keep_failed`: set it to False to drop the messages that would be kept as failed calls.
        - `serializers`: chosen by each message's content type. With an unknown type, the handler
          gets the bytes. A body that can't be decoded isn't retried.
        - `strict`: also enforce an annotation of plain data, such as `dict[str, int]`. Without it,
          the value is checked and converted only if the annotation names a typed value.
        - `drain_s`: how long to wait for running handlers when `run` ends.
        - `rng`: for tests, the source of the delays' jitter.
        """
        if concurrency < 1:
            raise ValueError(f"concurrency must be at least 1, not {concurrency}")
        self._connection = connection
        self._queue = queue
        self._handler = handler
        self._concurrency = concurrency
        self._held_max = self._held_room = held_max
        self._retry = retry or Retry()
        self._dead_letter_queue = dead_letter
        self._keeps_failed = keep_failed
        self._drain_timeout_s = drain_s
        self._rng = rng or Random()  # noqa: S311 - for the jitter
        self._received = self._succeeded = self._failed = self._retried = self._dead_lettered = 0
        self._awaiting_retry_count = self._running_count = 0
        self._lock: AbstractContextManager[object] = nullcontext()
        """Guards the counters and the settling of messages, if handlers run in threads."""
        self._is_stopping = False
        self._may_publish = True
        self._crowded_until = 0
        """Up to this count of retries, the failed messages are holding up new ones."""
        self._stream_retries: dict[int, tuple[BaseMessage, int, Exception]] = {}
        """The failed stream messages by `id`, each with its failure count and last error."""
        self._counts: dict[int, tuple[int, int]] = {}
        """By fingerprint, a message's failures, and the channel's `resume_count` at the last."""
        self._set_up()
        self._decode = Decoder(_value_annotation(handler), serializers, strict=strict).decode

    def _statistics(self) -> ConsumerStatistics:
        with self._lock:
            return ConsumerStatistics(
                received=self._received,
                succeeded=self._succeeded,
                failed=self._failed,
                retried=self._retried,
                dead=self._dead_lettered,
                running=self._running_count,
                held=self._awaiting_retry_count,
            )

    async def _ensure_dead_letter_queue(self, channel: AnyChannel) -> None:
        """Declare the dead-letter queue if it is missing. An existing one keeps its arguments."""
        if self._dead_letter_queue:
            try:
                await completed(channel.declare_queue(self._dead_letter_queue, passive=True))
            except NotFound:
                await completed(channel.declare_queue(self._dead_letter_queue))

    def _on_success(self, message: BaseMessage) -> None:
        with self._lock:
            self._succeeded += 1
            if self._counts and (message.redelivered or failure_count(message)):
                self._counts.pop(outcomes.fingerprint(message), None)
            self._stream_retries.pop(id(message), None)
            if not message.is_settled:
                message._ack()

    def _release(self, message: BaseMessage) -> None:
        """Give back a message that is waiting for its first or its next attempt."""
        with self._lock:
            # Otherwise it returns when the channel closes.
            if not message.is_settled and not _may_be_from_stream(message):
                message._settle(refuse=True, release="marked")

    def _set_held(self, count: int) -> None:
        self._awaiting_retry_count = count
        if count >= self._held_room:
            self._crowded_until = self._retried + count

    def _widen(self, unmoved: BaseMessage) -> int:
        """Return the prefetch of one more subscription, if retries hold up new messages, or 0.

        A subscription's prefetch can't change, and replacing it would end an auto-delete queue.
        """
        with self._lock:
            if self._retried >= self._crowded_until or outcomes.is_in_order(unmoved):
                return 0
            room = self._held_room
            if extra := min(room, self._held_max * _WIDENING_MAX - room, _PREFETCH_MAX):
                self._held_room, self._crowded_until = room + extra, 0
            return extra

    async def _retry_through_queue(self, channel: AnyChannel, message: BaseMessage) -> bool:
        """Move a due retry to the end of its queue, if holding it does harm. Return whether so."""
        failures = failure_count(message)
        if message.is_settled:
            return False
        is_needed = (
            self._retried < self._crowded_until
            or message.redelivered  # Only a copy takes its count of attempts through a restart.
            or failures * self._retry.delay(failures + 1, self._rng) > _HOLD_MAX_S
        )
        try:
            if await outcomes.is_taken_back(channel, message):  # Its next delivery is the retry.
                self._release(message)
                return True
            if not self._may_publish:
                return False
            if failures + 1 == self._retry.attempts and not (is_needed or self._dead_letter_queue):
                # A reject can't add headers, so the last attempt is made on a copy that has them.
                is_needed = await outcomes.may_dead_letter_copy(channel, self._queue, message)
            if not await outcomes.move_to_back(channel, self._queue, message, is_needed=is_needed):
                return False
        except (ClientError, TypeError, ValueError) as refusal:
            self._may_publish = not isinstance(refusal, AccessRefused)
            return False
        with self._lock:
            self._retried += 1
            message._settle()
        return True

    def _count_failure(self, channel: AnyChannel, message: BaseMessage) -> int:
        """Return a message's failures, with those from before the broker took it back."""
        key, resumes = outcomes.fingerprint(message), channel._core.consumers.resume_count
        with self._lock:
            earlier, resumes_then = self._counts.pop(key, (0, resumes))
            is_same = message.redelivered and resumes_then < resumes  # or else it only looks alike
            failures = max(failure_count(message), earlier if is_same else 0) + 1
            if failures < self._retry.attempts:
                self._counts[key] = failures, resumes
                if len(self._counts) > _COUNTS_MAX:
                    del self._counts[next(iter(self._counts))]
        return failures

    async def _on_failure(
        self, channel: AnyChannel, message: BaseMessage, error: Exception
    ) -> float | None:
        """Return the delay before a failed message's next attempt, or None if it needs none."""
        with self._lock:
            self._failed += 1
            self._stream_retries.pop(id(message), None)
        failures = self._count_failure(channel, message)
        log_failure(self._queue, failures, error)
        if message.is_settled or is_superseded(message):
            return None
        delay_s = self._retry.delay(failures, self._rng)
        if isinstance(error, Undecodable) or failures >= self._retry.attempts:
            try:
                await self._fail_for_good(channel, message, failures, error)
            except (ClientError, TypeError, ValueError) as refusal:
                log.warning(
                    "a failed message from the queue %r can't be kept, so it stays there and is "
                    "tried again. Fix the reason, or set keep_failed=False to reject it: %s",
                    self._queue,
                    refusal,
                )
                delay_s = max(delay_s, _UNKEPT_DELAY_MIN_S)
            else:
                return None
        message._properties = _with_headers(message, {ATTEMPTS_HEADER: failures})
        if _may_be_from_stream(message):
            self._stream_retries[id(message)] = message, failures, error
        return delay_s

    async def _fail_stream_retries(self, channel: AnyChannel) -> None:
        """End the retries that a stop cuts off. The next reader may start behind their messages."""
        with self._lock:
            retries, self._stream_retries = self._stream_retries, {}
        for message, failures, error in list(retries.values()):
            try:
                if not message.is_settled:
                    await self._fail_for_good(channel, message, failures, error)
            except (ClientError, TypeError, ValueError) as refusal:
                text = "a failed message can't be kept. Read the stream %r again at offset %d: %s"
                log.warning(text, self._queue, message.offset, refusal)

    async def _fail_for_good(
        self, channel: AnyChannel, message: BaseMessage, failures: int, error: Exception
    ) -> None:
        connection, queue, body = self._connection, self._queue, message.body
        text = f"{type(error).__name__}: {outcomes.error_text(error)}"[:_ERROR_LENGTH_MAX]
        headers: Table = {ERROR_HEADER: text, ORIGIN_QUEUE_HEADER: queue}
        rejects: bool | None = False
        if self._dead_letter_queue:
            properties = _with_headers(message, {**headers, ATTEMPTS_HEADER: failures})
            await outcomes.store_copy(connection, self._dead_letter_queue, body, properties)
        else:
            rejects = await outcomes.is_dead_lettered(channel, queue, message)
            if self._keeps_failed and (not rejects or message.is_stale):
                failure = outcomes.describe_failure(
                    getattr(self._handler, "__qualname__", type(self._handler).__name__),
                    error,
                    "".join(traceback.format_exception(error)),
                    retries=failures - 1,
                    exchange=message.exchange,
                    routing_key=message.routing_key,
                )
                properties = _with_headers(message, {**headers, ATTEMPTS_HEADER: 0})
                await outcomes.keep_failed(connection, queue, body, properties, failure)
            # In doubt, a dead-letter exchange gets the message, too.
            if rejects is None or not (rejects or self._keeps_failed):
                rejects = not _may_be_from_stream(message)
        with self._lock:
            self._dead_lettered += 1
            message._settle(refuse=bool(rejects), requeue=False)

    def _set_up(self) -> None:
        """Initialize the state that is specific to the async or the blocking subclass."""
