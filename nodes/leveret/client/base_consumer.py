"""The retry logic, headers and counters that the async and blocking consumers share.

A failed message stays unacknowledged with its consumer during the retry delay. Then a copy with a
higher attempt count is published to the end of the queue, and after the confirm, the original is
acknowledged. So delays need no broker support, a crash loses nothing, and other messages aren't
blocked. After the last attempt, the message goes to the consumer's dead-letter queue, or else is
rejected.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from .restoring import restore
from .serializers import DEFAULT_SERIALIZERS, JSON, RAW
from .type_tags import TYPES_HEADER, read_header
from .typed_values import ValidationError, annotations_of, classes_in, converter, is_typed

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from leveret.amqp import Properties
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
ROUTING_KEY_HEADER: Final = "x-leveret-routing-key"
"""The header with the original routing key of a republished message."""
_ERROR_LENGTH_MAX: Final = 1_000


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
        delay_without_jitter = min(self.delay_s * self.factor ** (failures - 1), self.delay_max_s)
        return delay_without_jitter * (1 - self.jitter * rng.random())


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
    """The number of messages that were republished for another attempt."""
    dead: int
    """The number of messages that were dead-lettered or rejected after their last attempt."""
    running: int
    held: int
    """The number of failed messages that are waiting for their next attempt."""


class Undecodable(ValueError):
    """A body doesn't match its content type or its handler, so retrying wouldn't help."""


def decode_body(
    message: BaseMessage, serializers: Mapping[str, Serializer], fallback: Serializer = RAW
) -> object:
    """Decode a body according to its content type, or with `fallback` if the type is unknown.

    Raises:
        Undecodable: the body is malformed.
    """
    serializer = serializers.get(message.properties.content_type or "", fallback)
    try:
        return serializer.decode(message.body)
    except (TypeError, ValueError, RecursionError) as error:
        raise Undecodable(
            f"the body cannot be decoded with the content type {serializer.content_type}: {error}"
        ) from error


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


def log_unsettled(queue: str, error: Exception) -> None:
    """Log that a message couldn't be acknowledged or rejected, so it will be redelivered."""
    fields = {"queue": queue, "error": str(error)}
    log.warning(
        "a message from the queue %(queue)r was not acknowledged, so it will be delivered again. "
        "Reason: %(error)s",
        fields,
        extra=fields,
    )


def failure_count(message: BaseMessage) -> int:
    """Return the number of earlier failed attempts to handle a message."""
    failures = message.headers.get(ATTEMPTS_HEADER, 0)
    return failures if isinstance(failures, int) else 0


def retry_properties(message: BaseMessage, failures: int) -> Properties:
    """Return the properties for republishing a message for another attempt."""
    return _with_headers(message, {ATTEMPTS_HEADER: failures})


def dead_letter_properties(
    message: BaseMessage, failures: int, error: Exception, queue: str
) -> Properties:
    """Return the properties for dead-lettering a message from `queue` because of `error`."""
    text = f"{type(error).__name__}: {error}"[:_ERROR_LENGTH_MAX]
    return _with_headers(
        message, {ATTEMPTS_HEADER: failures, ERROR_HEADER: text, ORIGIN_QUEUE_HEADER: queue}
    )


def _with_headers(message: BaseMessage, extra_headers: Table) -> Properties:
    """Copy a message's properties, adding `extra_headers` and its original destination."""
    properties = message.properties.copy()
    origin: Table = {EXCHANGE_HEADER: message.exchange, ROUTING_KEY_HEADER: message.routing_key}
    properties.headers = {**origin, **message.headers, **extra_headers}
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
        serializers: Sequence[Serializer] = DEFAULT_SERIALIZERS,
        strict: bool = False,
        drain_s: float = 30.0,
        rng: Random | None = None,
    ) -> None:
        """Prepare a consumer of `queue`.

        - `concurrency`: how many handlers run at a time.
        - `held_max`: how many failed messages may wait for a retry at a time.
        - `retry`: see `Retry`.
        - `dead_letter`: the queue for messages whose last attempt failed; "" rejects them.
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
        self._held_max = held_max
        self._retry = retry or Retry()
        self._dead_letter_queue = dead_letter
        self._serializers = {one.content_type: one for one in serializers}
        self._drain_timeout_s = drain_s
        self._rng = rng or Random()  # noqa: S311 - for the jitter
        self._received = self._succeeded = self._failed = self._retried = self._dead_lettered = 0
        self._awaiting_retry_count = 0
        self._set_up()
        annotation = _value_annotation(handler)
        is_checked = annotation not in (object, Any) and (strict or is_typed(annotation))
        self._annotation = annotation
        self._convert = converter(annotation) if is_checked else None
        # Many publishers send JSON without a content type.
        self._fallback = JSON if is_checked and bytes not in classes_in(annotation) else RAW

    def _decode(self, message: BaseMessage) -> object:
        """Return the value for the handler.

        Raises:
            Undecodable: the body is malformed, or doesn't fit the handler's annotation.
            Exception: a serializer or a model's validator has failed.
        """
        value = decode_body(message, self._serializers, self._fallback)
        if self._convert is None:
            return value
        try:
            if TYPES_HEADER not in message.headers:
                return self._convert(value)
            tag = read_header(message.headers[TYPES_HEADER], message.body)
            return restore(value, tag, self._annotation)
        except ValidationError as error:
            raise Undecodable(f"the body doesn't fit the handler's annotation: {error}") from error

    def _set_up(self) -> None:
        """Initialize the state that is specific to the async or the blocking subclass."""
