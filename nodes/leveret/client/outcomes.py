"""The four ways in which a delivery ends, for both `Consumer` classes and the task worker.

- Done: `Message.ack`.
- Released, because nobody has started it: `Message.release`.
- Try again later: it stays unacknowledged, so no other queue or stream reader notices, and its
  ordered group waits. Where holding it any longer does harm, `move_to_back` replaces it.
- Failed for good: it is dead-lettered, or else `keep_failed` stores it with its error.

The coroutines here take an async or a blocking connection. With a blocking one they never suspend,
so `run_blocking` runs them without an event loop.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Coroutine
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from typing import Any, Final, TypeAlias, TypeVar, cast

from leveret.amqp import Properties
from leveret.task_protocol import clock
from leveret.task_protocol.failures import (
    COPY_IS_SAFE,
    DEAD_LETTER_QUERY,
    FAILED_QUEUE_ARGUMENTS,
    FAILED_QUEUE_PREFIX,
    FAILURE_HEADER,
    HAS_CONSUMER_TIMEOUT,
    IS_TAKEN_BACK,
    TEMPORARY_QUEUES,
    failed_queue_name,
)

from .core.message import STREAM_OFFSET, BaseMessage
from .errors import AccessRefused, ChannelClosed, NotFound, Unroutable

T = TypeVar("T")
AnyConnection: TypeAlias = Any
AnyChannel: TypeAlias = Any

ROUTING_KEY_HEADER: Final = "x-leveret-routing-key"
TEXT_LENGTH_MAX: Final = 500
TRACEBACK_LENGTH_MAX: Final = 3_000
_DELIVERY_HEADERS: Final = frozenset(
    {"CC", "BCC", "x-delay", "x-delivery-count", "x-group-first", "x-fencing-token", STREAM_OFFSET}
)
"""The headers that would route or delay a copy, or that describe only one delivery."""


async def completed(result: Awaitable[T] | T) -> T:
    """Return the result of a call of the async or the blocking client."""
    return await result if isinstance(result, Awaitable) else result


def run_blocking(coroutine: Coroutine[object, None, T]) -> T:
    """Run a coroutine that calls only the blocking client."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast("T", end.value)
    raise AssertionError("the blocking client never suspends")


def error_text(error: object) -> str:
    """Return an exception's message, in a form that a header can hold."""
    try:
        return str(error).encode(errors="replace").decode()
    except Exception:  # noqa: BLE001 - an exception's `__str__` is the user's code
        return ""


def describe_failure(task: str, error: object, traceback: str, **details: object) -> str:
    """Return what operators see of a failure. `task` names the code that has failed."""
    failure = {
        "at_ms": int(clock.now().timestamp() * 1000),
        "task": task[:TEXT_LENGTH_MAX],
        "error": type(error).__name__,
        "message": error_text(error)[:TEXT_LENGTH_MAX],
        "traceback": traceback[-TRACEBACK_LENGTH_MAX:],
        **details,
    }
    return json.dumps(failure, ensure_ascii=False).encode(errors="replace").decode()


async def keep_failed(
    connection: AnyConnection,
    queue: str,
    body: bytes,
    properties: Properties,
    failure: str,
    *,
    publisher: tuple[str, int] | None = None,
) -> None:
    """Store a message of `queue` among its failed calls. Settle the original only afterwards.

    failure: from `describe_failure`.
    publisher: a name and a number, by which the broker drops a second copy.

    Raises:
        ClientError: the message may not have been stored.
    """
    properties = properties.copy()
    properties.headers = {**(properties.headers or {}), FAILURE_HEADER: failure}
    declared = connection._core.topology.queue_declaration(queue)
    if queue.startswith("amq.gen") or (declared and declared.exclusive):
        with suppress(AccessRefused):  # The user may still have a right to the queue's own.
            shared = failed_queue_name(TEMPORARY_QUEUES)
            await store_copy(connection, shared, body, properties, publisher=publisher)
            return
    await store_copy(connection, failed_queue_name(queue), body, properties, publisher=publisher)


async def store_copy(
    connection: AnyConnection,
    queue: str,
    body: bytes,
    original: Properties,
    *,
    publisher: tuple[str, int] | None = None,
) -> None:
    """Publish a lasting copy of a message to `queue` only, which is declared if it is missing."""
    properties = original.copy()
    properties.delivery_mode = 2
    properties.expiration = properties.user_id = None

    async def publish() -> None:
        await _publish_copy(connection, queue, body, properties, publisher)

    try:
        await publish()
    except Unroutable:
        # Only Leveret warns before these limits drop a message.
        is_leveret = _has_capability(connection, "publisher_deduplication")
        limits = (
            FAILED_QUEUE_ARGUMENTS if is_leveret and queue.startswith(FAILED_QUEUE_PREFIX) else {}
        )
        async with _own_channel(connection) as channel:
            await completed(channel.declare_queue(queue, arguments=limits))
        await publish()


async def is_dead_lettered(channel: AnyChannel, queue: str, message: BaseMessage) -> bool | None:
    """Return whether rejecting a message would dead-letter it, or None if that is uncertain."""
    if answer := await _ask_about(channel, message):
        return {0: False, 1: True}.get(answer[0])
    declared = channel._connection._core.topology.queue_declaration(queue)
    arguments = declared.arguments if declared else {}
    exchange = arguments.get("x-dead-letter-exchange")
    has_moved = message.headers.get(ROUTING_KEY_HEADER, message.routing_key) != message.routing_key
    if exchange is None or (has_moved and "x-dead-letter-routing-key" not in arguments):
        return None
    if exchange:
        try:
            async with _own_channel(channel._connection) as own:
                await completed(own.declare_exchange(exchange, passive=True))
        except ChannelClosed as refusal:
            return None if isinstance(refusal, NotFound) else True
    return True


async def may_dead_letter_copy(channel: AnyChannel, queue: str, message: BaseMessage) -> bool:
    """Return whether a copy, whose routing key is `queue`, may be dead-lettered instead."""
    if answer := await _ask_about(channel, message, queue):
        return answer[0] == 1
    declared = channel._connection._core.topology.queue_declaration(queue)
    arguments = declared.arguments if declared else {}
    return message.routing_key == queue or "x-dead-letter-routing-key" in arguments


async def is_taken_back(channel: AnyChannel, message: BaseMessage) -> bool:
    """Return whether a consumer timeout has returned a message to its queue."""
    if message.is_stale or not channel._core.consumers.resume_count:
        return False
    _, flags = await _ask_about(channel, message) or (0, 0)
    return bool(flags & IS_TAKEN_BACK)


def fingerprint(message: BaseMessage) -> int:
    """Return a number that is the same for each delivery of a message."""
    properties = Properties.read(message.header)
    own = [one for one in (properties.headers or {}).items() if not one[0].startswith("x-")]
    ids = properties.message_id, properties.correlation_id
    return hash((bytes(message.body), message.routing_key, ids, repr(own)))


def is_in_order(message: BaseMessage) -> bool:
    """Return whether a message is from a stream or an ordered group."""
    return message.offset is not None or "x-fencing-token" in message.headers


async def move_to_back(
    channel: AnyChannel, queue: str, message: BaseMessage, *, is_needed: bool
) -> bool:
    """Copy a message to the end of its queue, if that is needed and loses nothing.

    A consumer timeout always makes it needed. If this returns True, acknowledge the original.
    """
    if is_in_order(message):
        return False
    connection, properties = channel._connection, message.properties
    _, flags = await _ask_about(channel, message) or (0, 0)
    if not (is_needed or flags & HAS_CONSUMER_TIMEOUT) or properties.expiration is not None:
        return False
    if not flags & COPY_IS_SAFE:
        # The copy must find the queue empty, so that it neither waits nor pushes anything out.
        async with _own_channel(connection) as own:
            if (await completed(own.declare_queue(queue, passive=True))).message_count:
                return False
    if message.is_stale:
        return False
    await _publish_copy(connection, queue, message.body, properties)
    return True


async def _ask_about(
    channel: AnyChannel, message: BaseMessage, key: str = ""
) -> tuple[int, int] | None:
    """Return the two counts that answer `DEAD_LETTER_QUERY`, or None if the broker lacks it."""
    if not _has_capability(channel._connection, "dead_letter_query"):
        return None
    query = {"x-delivery-tag": message.delivery_tag, "x-routing-key": key or message.routing_key}
    reply = await completed(channel.declare_queue(DEAD_LETTER_QUERY, passive=True, arguments=query))
    return reply.message_count, reply.consumer_count


async def _publish_copy(
    connection: AnyConnection,
    queue: str,
    body: bytes,
    original: Properties,
    publisher: tuple[str, int] | None = None,
) -> None:
    properties, headers = original.copy(), original.headers or {}
    properties.headers = {key: one for key, one in headers.items() if key not in _DELIVERY_HEADERS}
    # The broker would close the connection, and again after each reconnect.
    if len(properties.encode(len(body))) > connection._core.wire.payload_max:
        raise ValueError("its headers and its error don't fit into a frame. Raise frame_max")
    async with _own_channel(connection, publisher) as channel:
        await completed(channel.publish(body, queue, properties=properties, mandatory=True))


def _has_capability(connection: AnyConnection, name: str) -> bool:
    capabilities = connection.server_properties.get("capabilities")
    return isinstance(capabilities, dict) and capabilities.get(name) is True


@asynccontextmanager
async def _own_channel(
    connection: AnyConnection, publisher: tuple[str, int] | None = None
) -> AsyncGenerator[AnyChannel]:
    """Open a channel, because a refusal on the consumer's channel would requeue its messages."""
    channel = connection.channel(publisher=publisher)
    if isinstance(channel, AbstractContextManager):
        with channel:
            yield channel
    else:
        async with channel:
            yield channel
