"""What of STOMP must be waited for: queues that frames declare, and consumers.

Names and properties of the queues are RabbitMQ's, so that what was made there is found.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from leveret.amqp import errors
from leveret.amqp.fields import Long, Timestamp, Value
from leveret.broker.channels.operations import bindings, consumers, naming, queues
from leveret.broker.channels.state import ChannelState
from leveret.broker.clients.services import Services
from leveret.broker.stream_arguments import FILTER, MATCH_UNFILTERED, OFFSET

from .destinations import TEMPORARY, Destination, checked_name, parse_destination
from .frames import Frame, StompError, is_number, unreadable
from .headers import queue_arguments

ACK_MODES: Final = ("auto", "client", "client-individual")
PRIORITY: Final = "x-priority"
PREFETCH_MAX: Final = 65_535
"""What AMQP has room for; more is as good as this."""


class Subscription(NamedTuple):
    """A consumer of the connection."""

    id: str | None
    """As the client named it; None: it goes by its destination."""
    description: str
    """For errors."""
    destination: Destination
    mode: str
    unsettled: deque[int]
    """Delivery tags that the client may acknowledge together, in mode `client`."""

    def up_to(self, delivery_tag: int) -> list[int]:
        """Return which messages are settled with one of them.

        RabbitMQ settles those of the connection's other subscriptions as well, which may still be
        at work on them.
        """
        found: list[int] = []
        while self.unsettled and self.unsettled[0] <= delivery_tag:
            found.append(self.unsettled.popleft())
        if found and found[-1] != delivery_tag:  # which the client was never given, or settled
            self.unsettled.extendleft(reversed(found))
            found = []
        return found or [delivery_tag]


def destination_of(frame: Frame) -> str:
    """Return the header that SEND and SUBSCRIBE must have.

    Raises:
        StompError: it is not there.
    """
    text = frame.headers.get("destination")
    if text is None:
        raise StompError(
            "Missing destination", f"\"{frame.command}\" must include a 'destination' header\n"
        )
    return text


def tag_of(frame: Frame) -> tuple[str, str]:
    """Return the consumer tag that SUBSCRIBE or UNSUBSCRIBE is about, and how errors call it.

    Raises:
        StompError: it names none.
    """
    name = frame.headers.get("id")
    if name is not None:
        if name.startswith(TEMPORARY):
            detail = f"{frame.command} 'id' may not start with {TEMPORARY}\n"
            raise StompError("Invalid id", detail)
        return f"T_{name}", f"id='{name}'"
    destination = frame.headers.get("destination")
    if destination is None:
        detail = f"{frame.command} must include a 'destination' or 'id' header"
        raise StompError("Missing destination or id", detail)
    return f"Q_{destination}", f"destination='{destination}'"


def is_durable(frame: Frame) -> bool:
    """Say whether a subscription is to outlive, or outlived, its connection.

    Raises:
        StompError: it has no name by which it would be found again.
    """
    if not (frame.flag("durable") or frame.flag("persistent")):
        return False
    if "id" not in frame.headers:
        raise StompError("Missing Header", "Header 'id' is required for durable subscriptions")
    return True


def own_queue(frame: Frame, destination: Destination, mark: str) -> str:
    """Return the name of the queue of a subscription to an exchange.

    mark: what tells it from others, if it is not durable.
    """
    given = frame.headers.get("x-queue-name")
    if given is not None:
        return checked_name(given)
    if is_durable(frame):
        # The MD5 of the pair of key and id in Erlang's external format.
        pair = (destination.key, frame.headers["id"])
        octets = b"\x83h\x02" + b"".join(map(_erlang_string, pair))
        mark = naming.unique(hashlib.md5(octets, usedforsecurity=False).digest())
    return f"stomp-subscription-{mark}"


def _erlang_string(text: str) -> bytes:
    octets = text.encode("utf-8", "surrogateescape")
    return b"k" + len(octets).to_bytes(2, "big") + octets if octets else b"j"


def _consumer_arguments(frame: Frame) -> dict[str, Value]:
    """Return the arguments of a consumer that the headers of SUBSCRIBE ask for."""
    arguments: dict[str, Value] = {}
    if OFFSET in frame.headers:
        arguments[OFFSET] = _offset(frame.headers[OFFSET])
    if FILTER in frame.headers:
        arguments[FILTER] = list(frame.headers[FILTER].split(","))
    matches_unfiltered = frame.flag(MATCH_UNFILTERED)
    if matches_unfiltered is not None:
        arguments[MATCH_UNFILTERED] = matches_unfiltered
    priority = frame.number(PRIORITY)
    if priority is not None:
        arguments[PRIORITY] = Long(priority)
    return arguments


def _offset(text: str) -> Value:
    """Return where a consumer of a stream begins."""
    kind, equals, number = text.partition("=")
    if not equals and kind in {"first", "last", "next"}:
        return kind
    if kind == "offset" and is_number(number):
        return Long(number)
    if kind == "timestamp" and is_number(number):
        return Timestamp(number)
    raise unreadable(
        f"header '{OFFSET}' must be first, last, next, offset=NUMBER or timestamp=SECONDS", text
    )


class Subscriptions:
    """What one client consumes, and the queues that its frames declared for that."""

    def __init__(self, services: Services, vhost: str, channel: Callable[[], ChannelState]) -> None:
        """channel: gives the connection's, and raises when that has ended."""
        self._services = services
        self._vhost = vhost
        self._channel = channel
        self.by_tag: dict[str, Subscription] = {}
        """By consumer tag."""
        self.reply_queues: dict[str, str] = {}
        """By the `/temp-queue/` that the client calls them."""
        self._declared: set[str] = set()
        """Queues that this connection declared, and need not again while they are there."""

    def must_declare(self, destination: Destination) -> bool:
        """Say whether a queue has to be declared before it is used."""
        if destination.kind != "queue":
            return False
        return (
            destination.key not in self._declared
            or self._services.catalog.model.queue(self._vhost, destination.key) is None
        )

    async def _declare(self, frame: Frame, name: str, *, is_own: bool = False) -> None:
        """Declare a queue as the headers of SEND or SUBSCRIBE say.

        is_own: it is the subscription's alone, and not a destination.
        """
        durable = frame.flag("durable")
        if durable is None and frame.command != "SEND":  # there it is about the message
            durable = frame.flag("persistent")
        if durable is None:
            durable = not is_own
        exclusive, auto_delete = frame.flag("exclusive"), frame.flag("auto-delete")
        await queues.declare_queue(
            self._channel(),
            name,
            durable=durable,
            exclusive=(not durable and not is_own) if exclusive is None else exclusive,
            auto_delete=(not durable or is_own) if auto_delete is None else auto_delete,
            arguments=queue_arguments(frame),
        )

    async def prepare(self, frame: Frame) -> None:
        """Make the queues that a SEND frame needs."""
        destination = parse_destination(destination_of(frame))
        if self.must_declare(destination):
            await self._declare(frame, destination.key)
            self._declared.add(destination.key)
        name = frame.headers.get("reply-to", "")
        if name.startswith(TEMPORARY) and name not in self.reply_queues:
            await self._make_reply_queue(name)

    async def _make_reply_queue(self, name: str) -> None:
        channel = self._channel()
        await queues.declare_queue(channel, exclusive=True, auto_delete=True)
        queue, tag = channel.last_queue, f"T_{name}"
        self.by_tag[tag] = Subscription(
            name, name, parse_destination(f"/amq/queue/{queue}"), "auto", deque()
        )
        await consumers.consume(channel, queue, tag, no_ack=True)
        self.reply_queues[name] = queue

    async def subscribe(self, frame: Frame) -> None:
        """SUBSCRIBE."""
        text = destination_of(frame)
        is_durable(frame)
        destination = parse_destination(text)
        if destination.kind == "temp_queue":
            raise StompError(
                "Invalid destination", f"'{text}' is not a valid destination for 'SUBSCRIBE'\n"
            )
        tag, description = tag_of(frame)
        if tag in self.by_tag:
            raise StompError(
                "Duplicated subscription identifier",
                f"A subscription identified by '{tag}' already exists.",
                is_end=True,
            )
        mode = frame.headers.get("ack", "auto")
        if mode not in ACK_MODES:
            raise unreadable(f"header 'ack' must be one of {', '.join(ACK_MODES)}", mode)
        prefetch = frame.number("prefetch-count") or 0
        if prefetch < 0:
            raise unreadable("header 'prefetch-count' must be 0 or more", str(prefetch))
        arguments = _consumer_arguments(frame)
        channel, name = self._channel(), destination.key
        is_own = destination.kind in {"exchange", "topic"}
        if is_own:
            mark = naming.unique(self._services.random_bytes(16))
            name = own_queue(frame, destination, mark)
            await self._declare(frame, name, is_own=True)
        elif self.must_declare(destination):
            await self._declare(frame, name)
            self._declared.add(name)
        self.by_tag[tag] = Subscription(
            frame.headers.get("id"), description, destination, mode, deque()
        )
        channel.prefetch = min(prefetch, PREFETCH_MAX)
        try:
            await consumers.consume(channel, name, tag, no_ack=mode == "auto", arguments=arguments)
            if is_own:
                # Bind last: if the binding is refused, the queue is deleted with its consumer.
                await bindings.bind_queue(
                    self._channel(), name, destination.exchange, destination.key
                )
        except errors.AmqpError:
            self.by_tag.pop(tag, None)
            raise

    async def unsubscribe(self, frame: Frame) -> None:
        """UNSUBSCRIBE; a durable one to a topic goes with its queue if the frame says so."""
        tag, description = tag_of(frame)
        deletes = is_durable(frame)
        known = self.by_tag.pop(tag, None)  # first: that its queue may go is no news
        if known is None:
            raise StompError(
                "No subscription found",
                "UNSUBSCRIBE must refer to an existing subscription.\n"
                f'Subscription to "{description}" not found.\n',
            )
        channel = self._channel()
        await consumers.cancel(channel, tag)
        if deletes and known.destination.kind == "topic":
            name = own_queue(frame, known.destination, "")
            await queues.delete_queue_named(channel, name)
