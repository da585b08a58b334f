"""What a queue does besides keeping messages, as its arguments and policies say. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Literal, cast

from leveret.broker.policies.merging import NOTHING, effective_number, effective_text, smaller
from leveret.broker.stream_arguments import span_ms
from leveret.consensus import Durability

WAIT_MAX_MS: Final = 10 * 365 * 86_400_000
"""The longest wait of a message that came back: ten years."""

Limit = tuple[int | None, int | None]
"""The most messages, and bytes of their bodies, that a queue takes; None: any."""
RetryType = Literal["all", "failed", "returned"]
Overflow = Literal["drop-head", "reject-publish", "reject-publish-dlx"]


@dataclass(frozen=True, slots=True)
class Retention:
    """What a stream keeps; None: no limit."""

    max_age_ms: int | None = None
    max_bytes: int | None = None
    """Of the messages as they are stored, with their properties."""


@dataclass(frozen=True, slots=True)
class DelayedRetry:
    """How long messages that came back wait before they are delivered again."""

    type: RetryType
    """Which wait: failed ones, whose consumer went or was too slow, or those that it returned."""
    min_ms: int
    """The wait after the first return; after the second it is twice as long, and so on."""
    max_ms: int
    """No wait is longer."""

    def is_for(self, *, failed: bool) -> bool:
        """Say whether messages wait that came back by a failure, or were returned."""
        return self.type in {"all", "failed" if failed else "returned"}


@dataclass(frozen=True, slots=True)
class QueueFeatures:
    """See the module; times are in milliseconds."""

    vhost: str = "/"
    name: str = ""
    auto_delete: bool = False
    message_ttl_ms: int | None = None
    expires_ms: int | None = None
    max_length: int | None = None
    max_length_bytes: int | None = None
    overflow: Overflow = "drop-head"
    dead_letter_exchange: str | None = None
    dead_letter_routing_key: str | None = None
    keeps_dead: bool = False
    """Dead letters that nothing takes are kept until something does."""
    max_priority: int = 0
    single_active: bool = False
    counts_returns: bool = False
    """Deliveries tell how often the message came back."""
    delivery_limit: int | None = None
    delayed_retry: DelayedRetry | None = None
    durability: Durability = Durability.SYNCED
    consumer_timeout_ms: int | None = None
    """How long a consumer may hold a message that says nothing of it itself."""
    stream: Retention | None = None
    """It is a stream, which has no other feature but `durability`."""
    # What follows from these is asked for with every batch of messages: it is not computed there.
    limit: Limit | None = field(init=False, compare=False, repr=False)
    """How much the queue holds, whatever happens beyond it; None: any number."""
    drops_head: bool = field(init=False, compare=False, repr=False)
    """Whether the oldest messages go when there are too many."""
    publish_limit: Limit | None = field(init=False, compare=False, repr=False)
    """At what the queue refuses publishes; None: it does not."""
    looks_into_messages: bool = field(init=False, compare=False, repr=False)
    """Whether a message may have a life of its own here without saying so itself."""

    def __post_init__(self) -> None:
        """Derive the rest."""
        is_limited = self.max_length is not None or self.max_length_bytes is not None
        limit = (self.max_length, self.max_length_bytes) if is_limited else None
        drops_head = self.overflow == "drop-head"
        looks_into_messages = bool(
            self.message_ttl_ms is not None
            or self.max_priority
            or self.max_length_bytes is not None
            or (is_limited and not drops_head)
        )
        derive = partial(object.__setattr__, self)  # it is frozen
        derive("limit", limit)
        derive("drops_head", is_limited and drops_head)
        derive("publish_limit", None if drops_head else limit)
        derive("looks_into_messages", looks_into_messages)

    @property
    def ends_alone(self) -> bool:
        """Whether something may end by the time though nobody has to do with the queue."""
        return self.expires_ms is not None or (
            self.stream is not None and self.stream.max_age_ms is not None
        )


PLAIN = QueueFeatures()
_CLASSIC: Final = {"x-queue-type": "classic"}


def features_of(
    arguments: Mapping[str, object],
    definition: Mapping[str, object] = NOTHING,
    *,
    vhost: str,
    name: str,
    auto_delete: bool,
    durability: str = "synced",
) -> QueueFeatures:
    """Return the features of a queue that was declared with `arguments`, which were checked.

    definition: what the policies in force for it say together. A setting is called there like the
    argument without "x-"; what `number` and `text` are asked for heeds both.
    durability: where neither says it.
    """
    if not definition and (not arguments or arguments == _CLASSIC):
        return QueueFeatures(vhost, name, auto_delete, durability=Durability.parse(durability))

    def number(key: str) -> int | None:
        return effective_number(arguments, definition, key)

    def text(key: str) -> str | None:
        return effective_text(arguments, definition, key)

    if arguments.get("x-queue-type") == "stream":
        return QueueFeatures(
            vhost=vhost,
            name=name,
            durability=Durability.parse(text("x-durability") or durability),
            stream=Retention(
                max_age_ms=smaller(
                    span_ms(str(arguments.get("x-max-age", ""))),
                    span_ms(str(definition.get("max-age", ""))),
                ),
                max_bytes=number("x-max-length-bytes"),
            ),
        )
    limit = number("x-delivery-limit")
    overflow = cast("Overflow", text("x-overflow") or "drop-head")
    return QueueFeatures(
        vhost=vhost,
        name=name,
        auto_delete=auto_delete,
        message_ttl_ms=number("x-message-ttl"),
        expires_ms=number("x-expires"),
        max_length=number("x-max-length"),
        max_length_bytes=number("x-max-length-bytes"),
        overflow=overflow,
        dead_letter_exchange=text("x-dead-letter-exchange"),
        dead_letter_routing_key=text("x-dead-letter-routing-key"),
        # As in RabbitMQ: a queue that drops what is too much cannot promise to keep any.
        keeps_dead=text("x-dead-letter-strategy") == "at-least-once"
        and overflow == "reject-publish",
        max_priority=number("x-max-priority") or 0,
        single_active=arguments.get("x-single-active-consumer") is True,
        counts_returns=limit is not None or arguments.get("x-queue-type") == "quorum",
        delivery_limit=None if limit is None or limit < 0 else limit,
        delayed_retry=_delayed_retry(
            text("x-delayed-retry-type"),
            number("x-delayed-retry-min"),
            number("x-delayed-retry-max"),
        ),
        durability=Durability.parse(text("x-durability") or durability),
        consumer_timeout_ms=number("x-consumer-timeout"),
    )


def _delayed_retry(
    retry_type: str | None, min_ms: int | None, max_ms: int | None
) -> DelayedRetry | None:
    if retry_type not in {"all", "failed", "returned"} or not min_ms:
        return None
    # The wait grows with each return, and must not outgrow what a time is kept in.
    longest_ms = WAIT_MAX_MS if max_ms is None else min(max_ms, WAIT_MAX_MS)
    return DelayedRetry(cast("RetryType", retry_type), min(min_ms, longest_ms), longest_ms)
