"""What an operator can ask of a node: a table of named functions, and the answer to any line.

Owns the form of requests and answers, and that who asks may. Knows neither sockets nor what the
functions do.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from typing import Any, Final, Literal, NamedTuple, TypeVar

import msgspec
import trio

from leveret.amqp.octets import escaped
from leveret.catalog.model import Queue
from leveret.storage import Gate

log = logging.getLogger(__name__)

REQUEST_WITHIN_S: Final = 10.0
"""How long one request may take; then it is answered with an error, and what it began may go on."""

ErrorKind = Literal[
    "malformed", "not_found", "refused", "forbidden", "unavailable", "timeout", "internal"
]
"""malformed: no request of ours; not_found: what it names does not exist; refused: it must not be
done; forbidden: not by who asks; unavailable: it cannot be done now; timeout: it was not done in
time; internal: a bug."""


class ControlError(Exception):
    """Why a request was not carried out, in words for an operator, and what to do."""

    def __init__(self, kind: ErrorKind, text: str, *, remedy: str = "") -> None:
        super().__init__(text)
        self.kind = kind
        self.text = text
        self.remedy = remedy


class Arguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Base of a request's arguments: what stands beside `do`."""


class NoArguments(Arguments, frozen=True):
    """For requests that take none."""


A = TypeVar("A", bound=msgspec.Struct)
R = TypeVar("R")


class Asker(NamedTuple):
    """Who asks: a user of the broker, with the tags that it had when it logged in."""

    user: str
    tags: frozenset[str]
    owns: Callable[[Queue], bool] | None = None
    """Says whether an exclusive queue belongs to the asker's connection; None: it has none."""


OWNER: Final = Asker("", frozenset())
"""Who has the node's data folder, or another node of the cluster: may do everything."""

current_asker: Final[ContextVar[Asker]] = ContextVar("current_asker", default=OWNER)
"""For handlers whose work, and not only their answer, must depend on the user's permissions."""


class _Control(NamedTuple):
    kind: type[msgspec.Struct]
    handler: Callable[..., Awaitable[object]]
    check: Callable[[Asker, Any], None] | None
    seen: Callable[[Asker, object], object]


class Controls:
    """The table, behind each door to the node: its owner's socket, other nodes' links, HTTP."""

    def __init__(
        self,
        *,
        within_s: float = REQUEST_WITHIN_S,
        otherwise: Callable[[], ControlError] | None = None,
        gate: Gate | None = None,
    ) -> None:
        """Answer within `within_s`; what is not in the table by `otherwise`, if that is given.

        gate: where answers wait until the disk has what they rest on; None: nowhere.
        """
        self._gate = Gate() if gate is None else gate
        self._within_s = within_s
        self._otherwise = otherwise
        self._table: dict[str, _Control] = {}

    def add(
        self,
        name: str,
        kind: type[A],
        handler: Callable[..., Awaitable[object]],
        *,
        check: Callable[[Asker, A], None] | None = None,
        seen: Callable[[Asker, object], object] = lambda _, answer: answer,
    ) -> None:
        """Have requests to do `name` answered by `handler`, which returns what msgspec can encode.

        kind: the form of its arguments.

        The handler raises `ControlError` for whatever an operator should read, and so does `check`
        for users who may not ask; without it, only the node's owner may. `seen` returns what of an
        answer a user may see.
        """
        assert name not in self._table, f"{name!r} is there"
        self._table[name] = _Control(kind, handler, check, seen)

    async def answer(self, request: bytes) -> bytes:
        """Return the answer to the owner's request, both one line without its end.

        Raises for no input.
        """
        try:
            fields = msgspec.json.decode(request)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            return encode_error(
                ControlError("malformed", f"the request is not valid JSON: {error}")
            )
        if not isinstance(fields, dict) or not isinstance(name := fields.pop("do", None), str):
            text = 'the request must be an object such as {"do": "status"}'
            return encode_error(ControlError("malformed", text))
        try:
            return await self._guarded(name, self._encoded(name, fields))
        except ControlError as error:
            return encode_error(error)

    async def _encoded(self, name: str, arguments: Mapping[str, object]) -> bytes:
        return encode({"ok": await self._carry_out(OWNER, name, arguments)})

    async def do(self, asker: Asker, name: str, arguments: Mapping[str, object]) -> object:
        """Have something done for a user, and return what the user may see of the answer.

        Raises:
            ControlError: why not, whatever was the matter.
        """
        return await self._guarded(name, self._carry_out(asker, name, arguments))

    async def _guarded(self, name: str, work: Awaitable[R]) -> R:
        """Return what `work` returns, in time; raises nothing but ControlError."""
        try:
            with trio.fail_after(self._within_s):
                answer = await work
                await self._gate.opened()
                return answer
        except ControlError:
            raise
        except trio.TooSlowError:
            raise ControlError(
                "timeout",
                f"the operation took longer than {self._within_s:g} s",
                remedy="look at `leveret ctl cluster status`, then try again",
            ) from None
        except Exception:
            # An operator's question must not end a node that serves clients.
            # Its arguments may be secret.
            log.exception(
                "an error in Leveret interrupted an operator's request; please report the "
                "stack trace",
                extra={"request": name},
            )
            raise ControlError(
                "internal",
                "an error in Leveret interrupted the request",
                remedy="the node's log has the stack trace; please report it",
            ) from None

    async def _carry_out(self, asker: Asker, name: str, fields: Mapping[str, object]) -> object:
        control = self._table.get(name)
        if control is None:
            if self._otherwise is not None:
                raise self._otherwise()
            known = ", ".join(sorted(self._table))
            raise ControlError(
                "malformed",
                f"this node does not know the request type {name[:100]!r}",
                remedy=f"this node supports {known}; newer versions may support more",
            )
        try:
            arguments = msgspec.convert(fields, control.kind)
        except (msgspec.ValidationError, RecursionError) as error:
            raise ControlError(
                "malformed", f"the request {name} has invalid arguments: {error}"
            ) from None
        given = msgspec.structs.asdict(arguments)
        if asker is OWNER:
            return await control.handler(**given)
        if control.check is None:
            raise ControlError(
                "forbidden", f"only the owner of the node's data folder can use the command {name}"
            )
        control.check(asker, arguments)
        before = current_asker.set(asker)
        try:
            return control.seen(asker, await control.handler(**given))
        finally:
            current_asker.reset(before)


class _Error(msgspec.Struct):
    kind: ErrorKind
    text: str
    remedy: str = ""


class _Answer(msgspec.Struct):
    ok: msgspec.Raw = msgspec.Raw(b"null")
    error: _Error | None = None


def encode_request(do: str, arguments: Mapping[str, object]) -> bytes:
    """Return the request to do something, as `Controls.answer` takes it."""
    return msgspec.json.encode({"do": do, **arguments})


def decode_answer(answer: bytes, kind: type[R]) -> R:
    """Return what an answer holds.

    Raises:
        ControlError: it holds an error, or is not what a node of this version answers.
    """
    try:
        decoded = msgspec.json.decode(answer, type=_Answer)
        if decoded.error is None:
            return msgspec.json.decode(decoded.ok, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        remedy = "use the same version of `leveret` as the node"
        raise ControlError(
            "internal", f"the node's answer cannot be read: {error}", remedy=remedy
        ) from None
    told = decoded.error
    raise ControlError(told.kind, told.text, remedy=told.remedy)


def encode_error(error: ControlError) -> bytes:
    """Return the answer that tells an error."""
    fields = {"kind": error.kind, "text": error.text, "remedy": error.remedy}
    return encode({"error": fields})


def encode(answer: object) -> bytes:
    """Return an answer as JSON, whatever octets of clients are in it."""
    try:
        return msgspec.json.encode(answer)
    except UnicodeEncodeError:
        return msgspec.json.encode(_escaped(msgspec.to_builtins(answer)))


def _escaped(value: object) -> object:
    match value:
        case str():
            return escaped(value)
        case list() | tuple():
            return [_escaped(item) for item in value]
        case dict():
            return {_escaped(key): _escaped(item) for key, item in value.items()}
    return value
