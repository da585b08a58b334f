"""What processors make of one message by themselves: transformed ones, and elements. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, cast

import msgpack

from leveret.amqp.delivery import encode_record, encode_route
from leveret.amqp.fields import Long, encode_shortstr, encode_value
from leveret.amqp.properties import Properties, with_body_size, with_table_entry
from leveret.broker.queues.replicated.message_life import has_life

from .content import (
    JSON,
    Outgoing,
    ProcessingFailed,
    Taken,
    encoded,
    header_of,
    is_msgpack,
    kind_of,
    text_of,
)
from .definition import Split, Transform
from .destination import Destination
from .expressions import Expression

ELEMENTS_MAX: Final = 100_000
"""Of one message: each becomes one with headers of its own."""
PARTS_BYTES_MAX: Final = 64 << 20
"""Of all these together, since each repeats the headers of the whole."""

NUMBER: Final = "x-part-number"
"""From 1."""
COUNT: Final = "x-part-count"
WHOLE: Final = "x-part-of"
"""Which message the parts were: the same for all of them."""

_NUMBER_NAME: Final = encode_shortstr(NUMBER)
_END_OF_LINE: Final = re.compile("\r\n|\n|\r")


class Transforming:
    """See `Transform`."""

    def __init__(self, definition: Transform) -> None:
        self._to = Destination(definition)
        self._body = None if definition.body is None else Expression(definition.body)
        self._headers = None if definition.headers is None else Expression(definition.headers)
        self.growth = sum(one.growth for one in (self._body, self._headers) if one) + 1
        """How much work a message is, by its size."""

    def make(self, taken: Taken) -> Sequence[Outgoing]:
        """Return the message that comes of one.

        Raises:
            ProcessingFailed, ExpressionError: nothing can be made of it.
        """
        properties, body = taken.properties, taken.record.body
        if self._body is not None:
            value = self._body.of(*taken.given(self._body))
            if value is None:
                raise ProcessingFailed(
                    f"the expression {self._body.text!r} returned null, so there is no body for "
                    "the new message"
                )
            body = encoded(value)
            properties.content_type, properties.content_encoding = JSON, None
        if self._headers is not None:
            changes = self._headers.of(*taken.given(self._headers))
            if not isinstance(changes, dict):
                raise ProcessingFailed(
                    f"the expression {self._headers.text!r} must return a JSON object with the "
                    "new headers"
                )
            table = {**(properties.headers or {}), **changes}
            properties.headers = {name: one for name, one in table.items() if one is not None}
        return [self._to.outgoing(taken, properties, body)]


class Splitting:
    """See `Split`."""

    def __init__(self, definition: Split) -> None:
        self._to = Destination(definition)
        self._elements = None if definition.elements is None else Expression(definition.elements)
        self.growth = 8 + (0 if self._elements is None else self._elements.growth)
        """As that of `Transforming`; each element has headers of its own."""

    def make(self, taken: Taken) -> Sequence[Outgoing]:
        """Return a message for each element; none for an array that is empty.

        Raises:
            ProcessingFailed, ExpressionError: there are no elements in it.
        """
        bodies, properties = self._bodies(taken)
        if len(bodies) > ELEMENTS_MAX:
            raise ProcessingFailed(
                f"the message would be split into {len(bodies)} parts, but the limit is"
                f" {ELEMENTS_MAX}"
            )
        headers = dict(properties.headers or {})
        headers.pop(NUMBER, None)
        properties.headers = {**headers, WHOLE: taken.id, COUNT: Long(len(bodies))}
        exchange, key = self._to.exchange, self._to.key(taken)
        # All but number and size is the same for each, and there may be very many.
        common, route = header_of(properties, 0), encode_route(exchange, key)
        size_bytes = len(common) * len(bodies) + sum(map(len, bodies))
        if size_bytes > PARTS_BYTES_MAX:
            raise ProcessingFailed(
                f"splitting the message would produce {size_bytes} bytes including headers, but "
                f"the limit is {PARTS_BYTES_MAX}"
            )
        lives = has_life(common)
        records = (
            encode_record(route, _numbered(common, number, len(body)), body)
            for number, body in enumerate(bodies, 1)
        )
        return [Outgoing(exchange, key, record, lives) for record in records]

    def _bodies(self, taken: Taken) -> tuple[list[bytes], Properties]:
        properties, value = taken.properties.copy(), taken.body
        if self._elements is not None:
            value = self._elements.of(*taken.given(self._elements))
            if not isinstance(value, list):
                raise ProcessingFailed(
                    f"the expression {self._elements.text!r} did not return an array, so the "
                    "message cannot be split"
                )
        elif is_msgpack(properties.content_type):
            # Unpacked and packed again as they are: what JSON has no word for stays.
            try:
                elements = msgpack.unpackb(taken.record.body, strict_map_key=False, timestamp=0)
            except (ValueError, msgpack.UnpackException, RecursionError):
                elements = None
            if not isinstance(elements, list):
                raise ProcessingFailed("the message's body is not a MessagePack array")
            return [cast("bytes", msgpack.packb(one)) for one in elements], properties
        kind = kind_of(properties.content_type)
        has_lines = kind.startswith("text/") or kind.endswith(("ndjson", "jsonl", "json-lines"))
        if isinstance(value, list) and not (has_lines and self._elements is None):
            properties.content_type, properties.content_encoding = JSON, None
            return [encoded(one) for one in value], properties
        if kind == JSON:
            raise ProcessingFailed("the message's body is not a JSON array")
        text = text_of(taken.record.body)
        if text is None:
            raise ProcessingFailed(
                "cannot split the message, because its body is neither an array nor text"
            )
        # Not all that Python takes for the end of a line: JSON may have such characters in texts.
        return [line.encode() for line in _END_OF_LINE.split(text) if line.strip()], properties


def _numbered(header: bytes, number: int, size_bytes: int) -> bytes:
    """Return the content header of a part."""
    header = with_table_entry(header, _NUMBER_NAME + encode_value(Long(number)))
    return with_body_size(header, size_bytes)
