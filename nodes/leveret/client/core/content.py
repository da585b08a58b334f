"""What a program publishes, as octets: bodies, and headers that are encoded once.

Headers of messages with the same properties differ only in the size of the body; the rest is one
block of octets.
"""

from __future__ import annotations

from operator import attrgetter
from struct import Struct
from typing import Final

from leveret.amqp import Properties
from leveret.amqp.definitions import PROPERTIES

Body = bytes | bytearray | memoryview
"""The bodies that a program may give."""
_HEAD: Final = 60 << 16
_pack_head: Final = Struct(">IQ").pack
_MEMO_MAX: Final = 256
_values_of = attrgetter(*(name for name, _ in PROPERTIES))


def octets_of(body: Body) -> bytes:
    """The octets of a body.

    Raises:
        TypeError: it is text, or no body at all.
    """
    if type(body) is bytes:
        return body
    if isinstance(body, str):
        raise TypeError(
            "a body must be bytes: encode the text, or use a Producer with a serializer"
        )
    try:
        return bytes(memoryview(body))  # not of a number or a list: bytes(3) are three zeros
    except TypeError:
        raise TypeError(
            f"a body must be bytes, not {type(body).__name__}: encode the value yourself, or use "
            "a Producer, which encodes values for you"
        ) from None


class Template:
    """The header of messages with the same properties."""

    __slots__ = ("_rest",)

    def __init__(self, properties: Properties) -> None:
        """Raises TypeError or ValueError if a property does not fit its wire type."""
        self._rest = properties.encode(0)[12:]

    def encode(self, body_size: int) -> bytes:
        """The header payload for a body of `body_size` octets."""
        return _pack_head(_HEAD, body_size) + self._rest


PERSISTENT: Final = Template(Properties(delivery_mode=2))
"""For messages without properties of their own: they are to survive the broker's restart."""

_by_values: dict[tuple[object, ...], Template] = {}


def template_of(properties: Properties | None) -> Template:
    """The template for `properties`, found again by their values unless there are headers.

    Raises:
        TypeError, ValueError: a property does not fit its wire type.
    """
    if properties is None:
        return PERSISTENT
    if not isinstance(properties, Properties):
        raise TypeError(
            "the argument 'properties' must be an instance of the class Properties, not of "
            f"{type(properties).__name__}"
        )
    if properties.headers is not None:
        return _made_of(properties)
    values = _values_of(properties)
    template = _by_values.get(values)
    if template is None:
        template = _made_of(properties)
        if len(_by_values) >= _MEMO_MAX:
            _by_values.clear()
        _by_values[values] = template
    return template


def _made_of(properties: Properties) -> Template:
    """The template; an error names the property that does not fit."""
    try:
        return Template(properties)
    except (TypeError, ValueError, AttributeError):
        for name, _ in PROPERTIES:
            value = getattr(properties, name)
            try:
                Properties(**{name: value}).encode(0)
            except (TypeError, ValueError, AttributeError) as error:
                kind = ValueError if isinstance(error, ValueError) else TypeError
                raise kind(f"the property {name} cannot be {value!r}: {error}") from None
        raise
