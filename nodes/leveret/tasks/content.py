"""Values to bodies and back: serializers by name, compression, and what a worker accepts.

The wire is Celery's: JSON in which what JSON lacks stands as `{"__type__": …, "__value__": …}`,
MessagePack, YAML and pickle, each by its content type. A body says by its content type how it is
read, and one whose type is not accepted is not looked at: pickle runs code.
"""

from __future__ import annotations

import base64
import bz2
import json
import lzma
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgpack

from leveret.client import Properties

from .exceptions import ContentDisallowed, ImproperlyConfigured, InvalidTaskError


class Content(NamedTuple):
    """A body, and how it is to be read."""

    content_type: str
    content_encoding: str
    body: bytes

    def headed(self, headers: dict[str, Any]) -> Properties:
        """Return the properties of a message with this body."""
        return Properties(
            content_type=self.content_type,
            content_encoding=self.content_encoding,
            headers=headers,
        )


@dataclass(frozen=True)
class Serializer:
    """One way to write values."""

    name: str
    content_type: str
    content_encoding: str
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


_OWN: Final[dict[type, tuple[str | None, Callable[[Any], object]]]] = {}


def register_type(
    kind: type,
    marker: str | None,
    encoder: Callable[[Any], object],
    decoder: Callable[[Any], object] = lambda told: told,
) -> None:
    """Have values of a program's own class travel in JSON.

    marker: names the class there, so that `decoder` gets what `encoder` returned; None: they
    arrive as what `encoder` returned.
    """
    _OWN[kind] = marker, encoder
    if marker is not None:
        _READ[marker] = decoder


def plain(value: object) -> object:
    """What stands in JSON for a value that JSON lacks."""
    kind: str
    told: object
    if isinstance(value, datetime | date | time):
        kind = type(value).__name__ if type(value) in {datetime, date, time} else "datetime"
        told = value.isoformat()
    elif isinstance(value, Decimal):
        kind, told = "decimal", str(value)
    elif isinstance(value, UUID):
        kind, told = "uuid", {"hex": value.hex}
    elif isinstance(value, bytes | bytearray | memoryview):
        octets = bytes(value)
        try:
            kind, told = "bytes", octets.decode()
        except UnicodeDecodeError:
            kind, told = "base64", base64.b64encode(octets).decode()
    elif isinstance(value, set | frozenset | range):
        return list(value)
    elif hasattr(value, "__json__"):
        return value.__json__()
    elif (own := next((one for one in _OWN if isinstance(value, one)), None)) is not None:
        marker, write = _OWN[own]
        if marker is None:
            return write(value)
        kind, told = marker, write(value)
    else:
        raise TypeError(
            f"{type(value).__name__} cannot be written as JSON. Pass only numbers, strings, "
            "lists, dictionaries and times, or choose another serializer"
        )
    return {"__type__": kind, "__value__": told}


_READ: Final[dict[str, Callable[[Any], object]]] = {
    "datetime": datetime.fromisoformat,
    "date": lambda text: datetime.fromisoformat(text).date(),
    "time": time.fromisoformat,
    "decimal": Decimal,
    "uuid": lambda told: UUID(**told),
    "bytes": lambda text: text.encode(),
    "base64": lambda text: base64.b64decode(text.encode()),
}


def _unfold(found: dict[str, Any]) -> object:
    """The value that an object of JSON stands for."""
    if "__type__" in found and "__value__" in found:
        read = _READ.get(found["__type__"])
        if read is not None:
            return read(found["__value__"])
    return found


_to_json: Final = json.JSONEncoder(default=plain, separators=(",", ":"), ensure_ascii=False).encode
_from_json: Final = json.JSONDecoder().raw_decode


def _json_encode(value: object) -> bytes:
    return _to_json(value).encode()


def from_json(body: bytes) -> object:
    """Return what a body of JSON says."""
    if b'"__type__"' in body:
        return json.loads(body, object_hook=_unfold)
    try:
        text = body.decode()
        value, end = _from_json(text)
        if end == len(text):
            return value
    except ValueError:
        pass  # `loads` also reads other encodings and outer spaces, and explains errors
    return json.loads(body)


def _msgpack_encode(value: object) -> bytes:
    return bytes(msgpack.packb(value, use_bin_type=True, default=plain))


def _msgpack_decode(body: bytes) -> object:
    return msgpack.unpackb(body, raw=False, strict_map_key=False)


def _yaml() -> Any:
    try:
        import yaml  # type: ignore[import-untyped,unused-ignore]  # noqa: PLC0415 - optional
    except ImportError:
        raise ImproperlyConfigured(
            "the serializer 'yaml' needs PyYAML: pip install pyyaml"
        ) from None
    return yaml


def _pickle() -> Any:
    import pickle  # noqa: PLC0415 - only a program that asks for it gets it

    return pickle


def _text(value: object) -> bytes:
    if isinstance(value, str):
        return value.encode()
    raise TypeError(f"the serializer 'text' accepts only text, not {type(value).__name__}")


def _raw(value: object) -> bytes:
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise TypeError(f"the serializer 'raw' accepts only bytes, not {type(value).__name__}")


_SERIALIZERS: Final[dict[str, Serializer]] = {}
_BY_TYPE: Final[dict[str, Serializer]] = {}


def register(serializer: Serializer) -> None:
    """Make a serializer known by its name and its content type.

    Examples:
        >>> register(Serializer("loud", "text/loud", "utf-8",
        ...                     lambda value: str(value).upper().encode(), bytes.decode))
        >>> encode("hare", "loud").body
        b'HARE'
    """
    _SERIALIZERS[serializer.name] = serializer
    _BY_TYPE[serializer.content_type] = serializer


for _known in (
    Serializer("json", "application/json", "utf-8", _json_encode, from_json),
    Serializer("msgpack", "application/x-msgpack", "binary", _msgpack_encode, _msgpack_decode),
    Serializer(
        "yaml",
        "application/x-yaml",
        "utf-8",
        lambda value: _yaml().safe_dump(value, allow_unicode=True).encode(),
        lambda body: _yaml().safe_load(body),
    ),
    Serializer(
        "pickle",
        "application/x-python-serialize",
        "binary",
        lambda value: _pickle().dumps(value, protocol=4),
        lambda body: _pickle().loads(body),
    ),
    Serializer("text", "text/plain", "utf-8", _text, lambda body: body.decode()),
    Serializer("raw", "application/data", "binary", _raw, bytes),
):
    register(_known)


def serializer(name: str) -> Serializer:
    """Return the serializer of that name.

    Raises:
        ImproperlyConfigured: there is none.
    """
    found = _SERIALIZERS.get(name) or _BY_TYPE.get(name)
    if found is None and isinstance(name, str):
        plain = name.strip().lower()
        found = _SERIALIZERS.get(plain) or _BY_TYPE.get(plain)
    if found is None and name == "auth":
        raise ImproperlyConfigured("call app.setup_security() before you use the serializer 'auth'")
    if found is None:
        raise ImproperlyConfigured(
            f"there is no serializer {name!r}: choose one of {', '.join(sorted(_SERIALIZERS))}"
        )
    return found


def encode(value: object, name: str) -> Content:
    """Write a value by the serializer of that name.

    Raises:
        TypeError, ValueError: the value has no form in it. ImproperlyConfigured: no such one.
    """
    chosen = serializer(name)
    return Content(chosen.content_type, chosen.content_encoding, chosen.encode(value))


def accepted(names: Iterable[str]) -> frozenset[str]:
    """Return the content types of serializers, which may be named either way."""
    return frozenset(serializer(name).content_type for name in names)


def decode(content_type: str | None, body: bytes, accept: frozenset[str]) -> Any:
    """Read a body whose content type is among `accept`.

    Raises:
        ContentDisallowed: it is not. InvalidTaskError: it is not what its type says.
    """
    kind = content_type or "application/json"
    found = _BY_TYPE.get(kind)
    if found is None or kind not in accept:
        names = ", ".join(sorted(_BY_TYPE[one].name for one in accept if one in _BY_TYPE))
        what = found.name if found is not None else kind
        raise ContentDisallowed(
            f"the content type {what!r} is not allowed. The setting accept_content allows only "
            f"these types: {names}"
        )
    try:
        return found.decode(body)
    except ImproperlyConfigured:
        raise
    except Exception as error:  # a serializer may raise anything for octets that it did not write
        raise InvalidTaskError(
            f"the body cannot be decoded with the serializer {found.name}: {error}"
        ) from error


BODY_BYTES_MAX: Final = 512 * 1024 * 1024
"""A body that unfolds to more is refused: a few octets could else fill the memory."""

_COMPRESSIONS: Final[dict[str, tuple[str, Callable[[bytes], bytes], Callable[[], Any]]]] = {
    # Celery's "gzip" is a stream of zlib, not a file of gzip.
    "gzip": ("application/x-gzip", zlib.compress, zlib.decompressobj),
    "bzip2": ("application/x-bz2", bz2.compress, bz2.BZ2Decompressor),
    "lzma": ("application/x-lzma", lzma.compress, lzma.LZMADecompressor),
}
_OTHER_NAMES: Final = {
    "zlib": "gzip",
    "bzip": "bzip2",
    "bz2": "bzip2",
    "xz": "lzma",
    **{header: name for name, (header, _, _) in _COMPRESSIONS.items()},
}


def compress(body: bytes, name: str) -> tuple[str, bytes]:
    """Return the header `compression` and the smaller body.

    Raises:
        ImproperlyConfigured: that way is not known.
    """
    plain = str(name).strip().lower()
    found = _COMPRESSIONS.get(_OTHER_NAMES.get(plain, plain))
    if found is None:
        raise ImproperlyConfigured(
            f"there is no compression method {name!r}: choose one of "
            f"{', '.join(sorted(_COMPRESSIONS))}"
        )
    return found[0], found[1](body)


def decompress(body: bytes, header: str) -> bytes:
    """Return the body that was compressed as the header `compression` says.

    Raises:
        InvalidTaskError: that way is not known, or the octets are not of it.
    """
    for kind, _, reader in _COMPRESSIONS.values():
        if kind == header:
            unfolding = reader()
            try:
                read: bytes = unfolding.decompress(body, BODY_BYTES_MAX + 1)
            except Exception as error:  # each library has errors of its own
                raise InvalidTaskError(
                    f"the body cannot be decompressed (its compression is {header}): {error}"
                ) from error
            if len(read) > BODY_BYTES_MAX:
                raise InvalidTaskError(
                    f"the decompressed body has more than {BODY_BYTES_MAX} bytes"
                )
            if not unfolding.eof:
                raise InvalidTaskError(
                    "the body cannot be decompressed, because it ends too early (its compression "
                    f"is {header})"
                )
            return read
    raise InvalidTaskError(f"the compression {header!r} is not supported")
