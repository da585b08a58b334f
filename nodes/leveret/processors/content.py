"""A message that a processor takes, as values to choose from, and what it publishes. Pure."""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import cached_property
from typing import Any, Final, NamedTuple

import msgpack
import msgspec

from leveret.amqp.delivery import Record, encode_record, encode_route
from leveret.amqp.editing import HEADER_BYTES_MAX, EditedHeader
from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import Value
from leveret.amqp.plain import plain_table
from leveret.amqp.properties import Properties
from leveret.broker.queues.replicated.message_life import DELAY_HEADER, has_life

from .expressions import Expression, Template

BODY_BYTES_MAX: Final = 4 << 20
"""Of a message that a processor looks into; a larger one fails."""
MADE_HEADER_BYTES_MAX: Final = HEADER_BYTES_MAX - 64
"""A part gets its number besides."""
JSON: Final = "application/json"
MSGPACK: Final = frozenset(
    {"application/msgpack", "application/x-msgpack", "application/vnd.msgpack"}
)
PROPERTIES: Final = (
    *("content_type", "content_encoding", "delivery_mode", "priority", "correlation_id"),
    *("reply_to", "expiration", "message_id", "timestamp", "type", "user_id", "app_id"),
)


class ProcessingFailed(Exception):
    """Nothing can be made of a message, now and later; the text says why.

    details: headers that the failed message gets, too.
    """

    def __init__(self, reason: str, details: Mapping[str, Value] | None = None) -> None:
        super().__init__(reason)
        self.details = details or {}


class Taken:
    """A message that a processor has taken; `uid` and `sequence` name it for ever."""

    def __init__(self, uid: int, sequence: int, octets: bytes | memoryview) -> None:
        self.uid = uid
        self.sequence = sequence
        self._octets = octets

    @property
    def id(self) -> str:
        """The same each time that the message is delivered."""
        return f"{self.uid}-{self.sequence}"

    @cached_property
    def record(self) -> Record:
        """Its parts."""
        return Record(self._octets)

    @property
    def size_bytes(self) -> int:
        """Of the whole message."""
        return len(self._octets)

    @cached_property
    def properties(self) -> Properties:
        """A copy, without what asks for a delay: that is over.

        Raises:
            ProcessingFailed: they are malformed.
        """
        try:
            properties = Properties.decode(self.record.header).copy()
        except AmqpError as error:
            raise ProcessingFailed(f"the message's headers cannot be read: {error}") from None
        if properties.headers and DELAY_HEADER in properties.headers:
            properties.headers = dict(properties.headers)
            del properties.headers[DELAY_HEADER]
        return properties

    @cached_property
    def body(self) -> Any:  # noqa: ANN401 - a value of JSON
        """The body as a value: what JSON or MessagePack in it says, else its text, else None.

        Raises:
            ProcessingFailed: it is too large.
        """
        if self.record.body_size > BODY_BYTES_MAX:
            raise ProcessingFailed(
                f"the message's body has {self.record.body_size} bytes, but processors accept "
                f"at most {BODY_BYTES_MAX}"
            )
        return value_of(self.record.body, self.properties.content_type)

    def keep(self) -> None:
        """Take as little memory as can be, for it will be here for long."""
        self._octets = bytes(self._octets)
        for name in ("record", "properties", "body", "_values"):
            self.__dict__.pop(name, None)

    def empty(self) -> None:
        """Keep nothing but its name: what comes of it is made."""
        self._octets = b""
        self.keep()

    def given(self, chooser: Expression | Template) -> tuple[dict[str, object], int]:
        """Return what an expression chooses from, and its size: the body only if it counts.

        Raises:
            ProcessingFailed: it cannot be read.
        """
        if chooser.sees_body:
            return {**self._values, "body": self.body}, self.size_bytes
        return self._values, self.size_bytes - self.record.body_size

    @cached_property
    def _values(self) -> dict[str, object]:
        properties = self.properties
        return {
            "headers": plain_table(properties.headers or {}),
            "properties": {
                name: value
                for name in PROPERTIES
                if (value := getattr(properties, name)) is not None
            },
            "exchange": self.record.exchange,
            "routing_key": self.record.routing_key,
            "id": self.id,
        }


class Outgoing(NamedTuple):
    """A message that a processor publishes."""

    exchange: str
    routing_key: str
    record: bytes
    """Its stored form."""
    has_life: bool
    """It expires."""


def outgoing(exchange: str, routing_key: str, header: bytes, body: bytes) -> Outgoing:
    """Return a message as it is published."""
    record = encode_record(encode_route(exchange, routing_key), header, body)
    return Outgoing(exchange, routing_key, record, has_life(header))


def with_headers(properties: Properties, headers: Mapping[str, Value]) -> Properties:
    """Return properties with these headers besides, or instead."""
    properties = properties.copy()
    properties.headers = {**(properties.headers or {}), **headers}
    return properties


def header_of(properties: Properties, size_bytes: int) -> bytes:
    """Return the content header of a message that is published.

    Raises:
        ProcessingFailed: it has no wire form, or one that no consumer could take.
    """
    try:
        header = properties.encode(size_bytes)
    except (TypeError, ValueError, RecursionError) as error:
        raise ProcessingFailed(
            f"the headers of the new message cannot be written: {error}"
        ) from None
    if len(header) > MADE_HEADER_BYTES_MAX:
        raise ProcessingFailed(
            f"the headers of the new message would have {len(header)} bytes, but the limit is "
            f"{MADE_HEADER_BYTES_MAX}"
        )
    return header


def failed(taken: Taken, processor: str, failure: ProcessingFailed, queue: str) -> Outgoing:
    """Return a message as it came, with why nothing could be made of it, for a queue."""
    record = taken.record
    header = record.header
    try:
        edited = EditedHeader(header)
    except AmqpError:
        pass
    else:
        edited["x-processor"] = processor
        edited["x-processor-error"] = str(failure)
        for name, value in failure.details.items():
            edited[name] = value
        if len(told := edited.encode()) <= HEADER_BYTES_MAX:
            header = told
    return outgoing("", queue, header, record.body)


def value_of(body: bytes, content_type: str | None) -> Any:  # noqa: ANN401 - a value of JSON
    """Return what the octets of a body say: see `Taken.body`."""
    if is_msgpack(content_type):
        try:
            return _plain(msgpack.unpackb(body, strict_map_key=False, timestamp=0))
        except (ValueError, msgpack.UnpackException, RecursionError):
            return None
    text = text_of(body)
    if text is None:
        return None
    try:
        return msgspec.json.decode(text)
    except (msgspec.DecodeError, RecursionError):
        return text


def is_json(body: bytes) -> bool:
    """Say whether a body is JSON."""
    try:
        msgspec.json.decode(text_of(body) or "")
    except (msgspec.DecodeError, RecursionError):
        return False
    return True


def text_of(body: bytes) -> str | None:
    """Return a body as text, in any encoding that JSON may have; None if it is none."""
    try:
        return body.decode(json.detect_encoding(body)).removeprefix("\ufeff")
    except UnicodeDecodeError:
        return None


def encoded(value: object) -> bytes:
    """Return a value as JSON.

    Raises:
        ProcessingFailed: it has no such form.
    """
    try:
        return msgspec.json.encode(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise ProcessingFailed(f"the result cannot be written as JSON: {error}") from None


def is_msgpack(content_type: str | None) -> bool:
    """Say whether a content type is one of MessagePack."""
    return kind_of(content_type) in MSGPACK


def kind_of(content_type: str | None) -> str:
    """Return a content type without what is said besides."""
    return (content_type or "").partition(";")[0].strip().lower()


def _plain(value: object) -> object:
    """Return a value of MessagePack in JSON's types; octets that are no text become None."""
    match value:
        case bytes():
            try:
                return value.decode()
            except UnicodeDecodeError:
                return None
        case list():
            return [_plain(one) for one in value]
        case dict():
            return {str(_plain(name)): _plain(one) for name, one in value.items()}
        case None | bool() | int() | float() | str():
            return value
    return str(value)
