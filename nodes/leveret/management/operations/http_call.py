"""One call of the HTTP API: who calls, with what, and what is answered."""

from __future__ import annotations

import codecs
from collections.abc import Iterator, Mapping
from contextlib import aclosing, contextmanager
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, ParamSpec, TypeVar, cast

import msgspec

from leveret.actors import Pacer, paced

from .controls import Asker, ControlError, Controls
from .operation import Operation
from .parts import NodeParts

if TYPE_CHECKING:  # Starlette is slow to import, and `leveret ctl` loads this module
    from starlette.requests import Request

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

BODY_BYTES_MAX: Final = 20_000_000
"""As in RabbitMQ; it is held in memory."""
FIELDS_BYTES_MAX: Final = 1 << 20
"""Of a body that is no message and no file: names, patterns and arguments are parsed further."""
VALUES_MAX: Final = 50_000
"""Values in a JSON body. Each takes up to 100 bytes of memory, and can be written in two."""
DIGITS_PER_VALUE: Final = 24
"""On average. That is enough for any float or 64-bit integer."""
SCANNED_BYTES: Final = 256 << 10


EMPTY: Final[dict[str, Any]] = {}
"""A table that a body leaves out."""
TABLES: Final = frozenset({"arguments", "definition", "properties"})
"""Parts of bodies that are tables."""


class CallError(Exception):
    """Why a call is answered with an error: its status, RabbitMQ's name for it, and why."""

    def __init__(
        self,
        status: int,
        error: str,
        reason: object,
        *,
        remedy: str = "",
        headers: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(str(reason))
        self.status = status
        self.error = error
        self.reason = reason
        self.remedy = remedy
        self.headers = headers


def not_found(reason: str = "Not Found") -> CallError:
    """Return the error about something that is not there."""
    return CallError(404, "Object Not Found", reason)


def bad_request(reason: object) -> CallError:
    """Return the error about input that cannot be used."""
    return CallError(400, "bad_request", reason)


class HttpReply(NamedTuple):
    """A response with its own status. The body is sent as JSON, unless it is None."""

    status: int
    body: object = None
    headers: Mapping[str, str] | None = None


class Call:
    """A call by a user who is logged in.

    path: the named parts of its address, decoded. query: what stands behind `?`.
    """

    def __init__(
        self,
        request: Request,
        *,
        asker: Asker,
        controls: Controls,
        parts: NodeParts,
        kept: Mapping[type, Any] = MappingProxyType({}),
    ) -> None:
        self.request = request
        self.asker = asker
        self.path: dict[str, Any] = dict(request.path_params)
        vhost = self.path.get("vhost", "")
        if "+" in vhost and parts.catalog.model.vhost(vhost) is None:
            # rabbitmqadmin writes a space so, which is right behind `?` alone.
            self.path["vhost"] = vhost.replace("+", " ")
        self.query: Mapping[str, str] = request.query_params
        self.parts = parts
        """For what is no secret, as the names of the node and of its cluster."""
        self._controls = controls
        self._kept = kept

    def kept(self, kind: type[T]) -> T:
        """Return what the application keeps of this kind between calls."""
        found: T = self._kept[kind]
        return found

    async def ask(self, operation: Operation[P, R], *_: P.args, **arguments: P.kwargs) -> R:
        """Have the node do something as the caller; return its answer.

        Raises:
            ControlError: it is not done, for a reason that the caller is told.
        """
        return cast("R", await self._controls.do(self.asker, operation.name, arguments))

    def asked(self, kind: type[T]) -> T:
        """Return what stands behind `?` as this kind.

        Raises:
            CallError: it is not that.
        """
        try:
            return msgspec.convert(dict(self.query), kind, strict=False)
        except msgspec.ValidationError as error:
            raise bad_request(str(error)) from None

    async def json(self, size_max: int = FIELDS_BYTES_MAX) -> object:
        """Return the body as it is; an empty one is `{}`.

        Raises:
            CallError: it is too long, or is not JSON.
        """
        octets = (await read_body(self.request, size_max)).removeprefix(codecs.BOM_UTF8)
        await check_values(octets)
        try:
            with await Pacer().admit(len(octets)):
                return msgspec.json.decode(octets or b"{}")
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            raise bad_request("not_json") from None

    async def body(self, kind: type[T], size_max: int = FIELDS_BYTES_MAX) -> T:
        """Return the body, as JSON of this kind; an empty one is `{}`.

        Numbers and truths may be quoted, as they are where people fill in forms.

        Raises:
            CallError: it is too long, or is not that.
        """
        fields = await self.json(size_max)
        if isinstance(fields, dict):
            # In Erlang an empty table is an empty list, and some tools write it so.
            fields = {
                name: {} if value == [] and name in TABLES else value
                for name, value in fields.items()
                if value is not None
            }
        try:
            return msgspec.convert(fields, kind, strict=False)
        except (msgspec.ValidationError, RecursionError) as error:
            raise bad_request(str(error)) from None


@contextmanager
def unless_gone() -> Iterator[None]:
    """Pass over one of many that is not there (any more)."""
    try:
        yield
    except ControlError as error:
        if error.kind != "not_found":
            raise


async def read_body(request: Request, size_max: int = BODY_BYTES_MAX) -> bytes:
    """Return the whole body.

    Raises:
        CallError: it is too long.
    """
    octets = bytearray()
    async with aclosing(request.stream()) as chunks:
        async for chunk in chunks:
            octets += chunk
            if len(octets) > size_max:
                reason = f"the body of a request can have at most {size_max} bytes"
                raise CallError(413, "payload_too_large", reason)
    return bytes(octets)


async def check_values(text: bytes, values_max: int = VALUES_MAX) -> None:
    """Count the values in JSON without decoding them.

    Raises:
        CallError: they are too many, or their numbers are too long.
    """
    if len(text) <= values_max:
        return
    count, digits, is_in_string, rest = 0, 0, False, b""
    async for start in paced(range(0, len(text), SCANNED_BYTES)):
        part = (rest + text[start : start + SCANNED_BYTES]).replace(b"\\\\", b"")
        rest = b"\\" if part.endswith(b"\\") else b""
        pieces = part.replace(b'\\"', b"").split(b'"')
        outside = b"".join(pieces[is_in_string::2])
        is_in_string ^= len(pieces) % 2 == 0
        count += sum(map(outside.count, b",[{"))
        if count > values_max:
            reason = f"the JSON in this request can have at most {values_max} values"
            raise CallError(413, "payload_too_large", reason)
        # The time to read or write a number grows with the square of its length.
        digits += len(outside) - len(outside.translate(None, b"0123456789"))
        if digits > (digits_max := DIGITS_PER_VALUE * values_max):
            reason = f"the numbers in this request can have at most {digits_max} digits in all"
            raise CallError(413, "payload_too_large", reason)
