"""Routes of the HTTP API: functions, or operations whose descriptions say all that is needed."""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import cached_property
from inspect import Parameter
from typing import Any, Final, cast, get_type_hints

import msgspec
from starlette.responses import Response

from leveret.management.operations.changes import New, Outcome
from leveret.management.operations.operation import Json, JsonObject, Operation, Variant
from leveret.management.operations.registry import OPERATIONS
from leveret.management.operations.replies import Listed
from leveret.management.operations.rights import Tag, check_tag

from .paging import Rows, one_of
from .request import BODY_BYTES_MAX, FIELDS_BYTES_MAX, Call

Handler = Callable[..., Awaitable[object]]
"""Answers a call by None or an `Outcome`, which become a status, by a `Response`, by `Rows`, or by
what is sent as JSON."""

IN_BRACES: Final = re.compile(r"{(\w+)}")
NAMES: Final = {"apply_to": "apply-to", "if_empty": "if-empty", "if_unused": "if-unused"}
"""What RabbitMQ calls arguments."""
_AS_JSON: Final[dict[object, object]] = {JsonObject: dict[str, Any], Json: Any}
"""Arguments that operations take as texts, with their types in a body."""


class Route:
    """A function with the methods and paths that it serves, such as `GET /api/queues/{vhost}`.

    It gets the call, and its other arguments from the path, or else from the body of POST and PUT
    or the query of GET and DELETE.
    """

    def __init__(
        self,
        places: tuple[str, ...],
        run: Handler,
        about: str,
        *,
        is_open: bool = False,
        body_bytes_max: int = FIELDS_BYTES_MAX,
    ) -> None:
        """about: what the reference says of it. is_open: it takes calls without a login."""
        self.places = places
        self.is_open = is_open
        self.run = run
        self._body_bytes_max = body_bytes_max
        self._about = about
        self._has_body = places[0].startswith(("POST", "PUT"))

    async def answer(self, call: Call) -> object:
        """Answer a call."""
        self.check(call)
        arguments = {name: call.path[name] for name in self.parameters.keys() & call.path.keys()}
        if self._form.__struct_fields__:
            told = (
                await call.body(self._form, self.body_bytes_max)
                if self._has_body
                else call.asked(self._form)
            )
            arguments |= msgspec.structs.asdict(told)
        reply = await self.run(call, **arguments)
        if isinstance(reply, Outcome):
            is_new = reply.outcome == "created" or isinstance(reply, New)
            return Response(status_code=201 if is_new else 204)
        return reply

    def check(self, call: Call) -> None:
        """Refuse a caller who lacks a tag, before the body is read."""

    @property
    def body_bytes_max(self) -> int:
        """The largest body that it takes."""
        return self._body_bytes_max

    @property
    def text(self) -> str:
        """What it does, and what it takes."""
        names = ", ".join(f"`{one.encode_name}`" for one in msgspec.structs.fields(self._form))
        kind = "Request fields" if self._has_body else "Parameters"
        return f"{self._about} {kind}: {names}." if names else self._about

    @cached_property
    def parameters(self) -> Mapping[str, Parameter]:
        """What the function takes besides the call, each with its type."""
        _, *rest = inspect.signature(self.run).parameters.values()
        hints = get_type_hints(self.run)
        return {one.name: one.replace(annotation=hints[one.name]) for one in rest}

    @cached_property
    def _form(self) -> type[msgspec.Struct]:
        """The form of the arguments that are in no path."""
        in_path = IN_BRACES.findall(" ".join(self.places))
        fields: list[tuple[str, Any, Any]] = []
        for one in self.parameters.values():
            if one.name not in in_path:
                default = msgspec.NODEFAULT if one.default is one.empty else one.default
                fields.append((one.name, one.annotation, default))
        return msgspec.defstruct("Arguments", fields, kw_only=True, rename=NAMES)


def route(
    *places: str, is_open: bool = False, body_bytes_max: int = FIELDS_BYTES_MAX
) -> Callable[[Handler], Route]:
    """Have a function serve these places; its docstring goes into the reference."""
    return lambda run: Route(
        places, run, inspect.getdoc(run) or "", is_open=is_open, body_bytes_max=body_bytes_max
    )


class _Built(Route):
    """Has an operation done, and answers by its outcome."""

    def __init__(self, operation: Operation[..., Any], variant: Variant, place: str) -> None:
        *self._tags, method, path = place.split()
        about = variant.help.partition("\n\n")[0]
        super().__init__((f"{method} {path}",), self._do, about)
        self._operation = operation
        self._variant = variant
        self._row = set(IN_BRACES.findall(path)) - operation.parameters.keys()
        """By what one row of a list is chosen."""

    def check(self, call: Call) -> None:
        """See `Route`."""
        for tag in self._tags:
            check_tag(call.asker, cast("Tag", tag))
        if self._operation.right is not None:
            self._operation.right.check_tag(call.asker)

    @property
    def body_bytes_max(self) -> int:
        """See `Route`. An argument that is any JSON becomes part of a message."""
        has_json = any(one.annotation is Json for one in self._operation.parameters.values())
        return BODY_BYTES_MAX if has_json else FIELDS_BYTES_MAX

    async def _do(self, call: Call, **arguments: object) -> object:
        for name, value in arguments.items():
            if self._operation.parameters[name].annotation in _AS_JSON and value is not None:
                arguments[name] = msgspec.json.encode(value).decode()
        reply = await call.ask(self._operation, **arguments, **self._variant.fixed)
        if call.request.method == "DELETE":
            return None
        rows = reply.rows if isinstance(reply, Listed) else reply
        for name in self._row:
            return msgspec.to_builtins(one_of(rows, call.path[name]))
        return Rows(rows) if isinstance(rows, list) else reply

    @cached_property
    def parameters(self) -> Mapping[str, Parameter]:
        """See `Route`; what another place has in its path, or a variant fixed, is left out."""
        variants, own = self._operation.variants, IN_BRACES.findall(self.places[0])
        places = " ".join(place for variant in variants for place in variant.http)
        known = {*IN_BRACES.findall(places), *(name for one in variants for name in one.fixed)}
        return {
            name: one.replace(annotation=_AS_JSON.get(one.annotation, one.annotation))
            for name, one in self._operation.parameters.items()
            if name in own or name not in known
        }


def built_routes() -> Iterator[Route]:
    """Yield a route for each place that an operation names."""
    for operation in OPERATIONS.values():
        for variant in operation.variants:
            for place in variant.http:
                yield _Built(operation, variant, place)
