"""What publishers and producers of both faces share: the form of messages, pace, and counters."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Generic, TypeVar

from leveret.amqp import Properties
from leveret.amqp.fields import Table, Value

from . import tracing
from .core.content import template_of
from .errors import Misuse
from .serializers import JSON, Serializer

A = TypeVar("A")
C = TypeVar("C")
P = TypeVar("P")


class PublisherFace(Generic[A]):
    """The part of `Publisher` that knows where messages go, and what became of them."""

    def __init__(
        self,
        channel: A,
        *,
        routing_key: str,
        exchange: str,
        properties: Properties | None,
        mandatory: bool,
        window: int,
        on_settled: Callable[[bytes, Exception | None], None] | None = None,
    ) -> None:
        if window < 1:
            raise ValueError(f"window must be at least 1, not {window}")
        self._channel = channel
        self._routing_key = routing_key
        self._exchange = exchange
        self._properties = properties
        self._template = template_of(properties)
        self._mandatory = mandatory
        self._window = window
        self._on_settled = on_settled
        self.in_flight = 0
        """Messages whose confirm has not come yet."""
        self.confirmed = 0
        """Messages that the broker has."""
        self.failed: list[tuple[bytes, Exception]] = []
        """Bodies that were not published, each with the reason, in the order of the answers; empty
        if they are told to `on_settled`."""
        self._told = 0
        self._set_up()

    def _set_up(self) -> None:
        """Make what only one face has."""

    def _raise(self) -> None:
        errors = [error for _, error in self.failed[self._told :]]
        self._told = len(self.failed)
        if len(errors) > 1:
            errors[0].add_note(f"and {len(errors) - 1} more of the publisher's messages failed")
        raise errors[0]

    def _traced(self, routing_key: str | None, properties: Properties | None) -> Properties | None:
        """Create the span of one message, and return its properties."""
        key = self._routing_key if routing_key is None else routing_key
        return tracing.sent(self._exchange, key, properties or self._properties)


@dataclass(frozen=True)
class ProducerStatistics:
    """Counters of a producer.

    Examples:
        >>> ProducerStatistics(sent=3, confirmed=2, failed=0, in_flight=1).in_flight
        1
    """

    sent: int
    confirmed: int
    failed: int
    in_flight: int
    """Messages that were sent and are not confirmed yet."""


class ProducerFace(Generic[C, P]):
    """The part of `Producer` that knows what messages look like, and where they go."""

    _WITH = "async with"

    def __init__(
        self,
        connection: C,
        routing_key: str = "",
        *,
        exchange: str = "",
        serializer: Serializer = JSON,
        window: int = 200,
        rate_per_s: float = float("inf"),
        burst: int = 1,
        mandatory: bool = True,
        propagates: bool = True,
    ) -> None:
        """Prepare a producer, which uses its own channel on the open `connection`.

        - `routing_key`: the default routing key; `send` may pass another.
        - `exchange`: the exchange to publish to.
        - `serializer`: turns values into bodies, and sets `content_type`.
        - `window`: how many messages may be unconfirmed. A larger window is faster.
        - `rate_per_s`: the maximum number of messages per second.
        - `burst`: how many messages may be sent at once after a pause.
        - `mandatory`: a message that matches no queue is an error.
        - `propagates`: send OpenTelemetry's context with each message, if it is installed.
        """
        self._connection = connection
        self._routing_key = routing_key
        self._exchange = exchange
        self._window = window
        self._mandatory = mandatory
        self._form = Form(serializer, propagates=propagates)
        self._pace = Pace(rate_per_s, burst)
        self._sent = 0
        self._open: P | None = None

    @property
    def _publisher(self) -> P:
        if self._open is None:
            raise Misuse(
                "the producer is not open yet: open it with "
                f"`{self._WITH} Producer(…) as producer:`"
            )
        return self._open


class Pace:
    """When messages may be sent that are to keep a rate. Pure: the caller has the clock.

    rate_per_s: messages a second, infinity for no limit; burst: as many at once after a pause.

    Raises:
        ValueError: the rate is not above 0, or the burst below 1.

    Examples:
        >>> pace = Pace(rate_per_s=10, burst=2)
        >>> [round(pace.turn(now=0.0), 1) for _ in range(4)]
        [-0.1, 0.0, 0.1, 0.2]
    """

    def __init__(self, rate_per_s: float, burst: int) -> None:
        if rate_per_s <= 0 or burst < 1:
            raise ValueError(
                "the rate must be more than 0 messages per second, and the burst size must be at "
                "least 1"
            )
        self._interval_s = 1 / rate_per_s
        self._burst = burst
        self._next_at = float("-inf")

    @property
    def is_limited(self) -> bool:
        """Whether there is a rate to keep."""
        return self._interval_s > 0

    def turn(self, now: float) -> float:
        """Take the next message's turn; when it is, in seconds of the clock of `now`."""
        turn = max(self._next_at, now - (self._burst - 1) * self._interval_s)
        self._next_at = turn + self._interval_s
        return turn


class Form:
    """What a producer's messages look like.

    propagates: OpenTelemetry's context goes with each message, if it is installed.

    Examples:
        >>> from leveret.client import JSON
        >>> Form(JSON, propagates=False).properties({"hare": 1}).headers
        {'hare': 1}
    """

    def __init__(self, serializer: Serializer, *, propagates: bool) -> None:
        self.encode = serializer.encode
        self.plain = Properties(content_type=serializer.content_type, delivery_mode=2)
        """The properties of a message without headers."""
        self._propagates = propagates and tracing.is_available

    def properties(self, headers: Mapping[str, Value] | None) -> Properties | None:
        """The properties of one message; None stands for the plain ones."""
        table: Table = dict(headers or {})
        if self._propagates:
            tracing.inject(table)
        if not table:
            return None
        properties = self.plain.copy()
        properties.headers = table
        return properties
