"""Builds the routes of the HTTP API from the descriptions of the operations."""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import cached_property
from inspect import Parameter
from typing import Any, Final, cast, get_type_hints

import msgspec

from leveret.management.operations.changes import New, Outcome
from leveret.management.operations.http_call import (
    BODY_BYTES_MAX,
    EMPTY,
    FIELDS_BYTES_MAX,
    Call,
    HttpReply,
)
from leveret.management.operations.operation import Json, JsonObject, Operation, Variant
from leveret.management.operations.replies import Listed
from leveret.management.operations.rights import Tag, check_tag
from leveret.management.operations.rows import Rows, one_of

Handler = Callable[..., Awaitable[object]]
"""Returns None or an `Outcome` for a bare status, an `HttpReply`, `Rows`, or any JSON value."""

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
        operation: Operation[..., Any] | None = None,
        fixed: Mapping[str, object] = EMPTY,
        body_bytes_max: int = FIELDS_BYTES_MAX,
    ) -> None:
        """`about` is the text for the reference. See `Operation.route` for the other arguments."""
        self.places = tuple(" ".join(place.split()[-2:]) for place in places)
        tags = places[0].split()[:-2]
        assert all(place.split()[:-2] == tags for place in places), "one function, one set of tags"
        self.is_open = tags == ["anonymous"]
        self._tags = [] if self.is_open else tags
        self.operation = operation
        self._fixed = fixed
        self.run = run
        self._takes_reply = "reply" in inspect.signature(run).parameters
        self.body_bytes_max = body_bytes_max
        self._about = about
        self._has_body = self.places[0].startswith(("POST", "PUT"))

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
        if self.operation is not None and self._takes_reply:
            own = {
                name: one for name, one in call.path.items() if name in self.operation.parameters
            }
            arguments["reply"] = await call.ask(self.operation, **own, **self._fixed)
        reply = await self.run(call, **arguments)
        if isinstance(reply, Outcome):
            is_new = reply.outcome == "created" or isinstance(reply, New)
            return HttpReply(201 if is_new else 204)
        return reply

    def check(self, call: Call) -> None:
        """Refuse a caller who lacks a tag, before the body is read."""
        for tag in self._tags:
            check_tag(call.asker, cast("Tag", tag))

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
        return {
            one.name: one.replace(annotation=hints[one.name]) for one in rest if one.name != "reply"
        }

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


def plain_route(*places: str) -> Callable[[Handler], Route]:
    """Serve routes that belong to no operation. The docstring goes into the reference."""
    return lambda run: Route(places, run, inspect.getdoc(run) or "")


class _Built(Route):
    """Has an operation done, and answers by its outcome."""

    def __init__(self, operation: Operation[..., Any], variant: Variant, place: str) -> None:
        about = variant.help.partition("\n\n")[0]
        super().__init__((place,), self._do, about, operation=operation, fixed=variant.fixed)
        if any(one.annotation is Json for one in operation.parameters.values()):
            self.body_bytes_max = BODY_BYTES_MAX  # such an argument becomes part of a message
        self._operation = operation
        self._row = set(IN_BRACES.findall(place)) - operation.parameters.keys()
        """By what one row of a list is chosen."""

    def check(self, call: Call) -> None:
        """Also refuse a caller who lacks the operation's tag."""
        super().check(call)
        if self._operation.right is not None:
            self._operation.right.check_tag(call.asker)

    async def _do(self, call: Call, **arguments: object) -> object:
        for name, value in arguments.items():
            if self._operation.parameters[name].annotation in _AS_JSON and value is not None:
                arguments[name] = msgspec.json.encode(value).decode()
        reply = await call.ask(self._operation, **arguments, **self._fixed)
        if call.request.method == "DELETE":
            return None
        rows = reply.rows if isinstance(reply, Listed) else reply
        for name in self._row:
            return msgspec.to_builtins(one_of(rows, call.path[name]))
        return Rows(rows) if isinstance(rows, list) and not self._has_body else reply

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


def routes_of(operation: Operation[..., Any]) -> Iterator[Route]:
    """Yield the routes that an operation describes."""
    for variant in operation.variants:
        for place in variant.http:
            yield _Built(operation, variant, place)
    for run, places, fixed, own_max in operation.route_handlers:
        about, size_max = inspect.getdoc(run) or "", own_max or FIELDS_BYTES_MAX
        yield Route(places, run, about, operation=operation, fixed=fixed, body_bytes_max=size_max)
