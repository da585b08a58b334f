"""What an operator can do: one function, from which each door makes its own face.

A function marked by `@operation` takes the node first. Its other parameters are the arguments of a
request on the control socket, of a call by HTTP, and of a command of `leveret ctl`, whose help is
the function's docstring.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from typing import (
    Annotated,
    Any,
    Concatenate,
    Final,
    Generic,
    NamedTuple,
    ParamSpec,
    Protocol,
    TypeVar,
    get_args,
    get_type_hints,
)

import click
import msgspec

from .controls import Controls
from .parts import NodeParts
from .rights import Right

P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., Any])
R_co = TypeVar("R_co", covariant=True)


class Secret(NamedTuple):
    """An argument that the command line asks for if it is not given."""

    is_new: bool
    """Whether it is typed twice."""


class Word(NamedTuple):
    """An argument that the command line takes in its place, and that may be left out."""


class Option(NamedTuple):
    """How the command line takes an argument that is not a word in its place."""

    help: str
    names: tuple[str, ...] = ()
    """Empty: `--` and the parameter's name."""
    default: object = None
    """None: the parameter's own."""
    choices: tuple[str, ...] = ()
    metavar: str | None = None
    within: tuple[int, int | None] | None = None
    """The smallest and the largest number that the command line accepts."""


_VHOST: Final = Option("Virtual host.", ("-p", "--vhost"), default="/", metavar="VHOST")
VirtualHost = Annotated[str, _VHOST]
"""The virtual host in which something is done."""
Where = Annotated[str | None, _VHOST]
"""The virtual host whose things are listed; None: those of all."""


JsonObject = Annotated[str, "in the HTTP API, a JSON object rather than a string"]
"""A JSON object, as a text."""
Json = Annotated[str | None, Word(), "in the HTTP API, a JSON value rather than a string"]
"""Any JSON value as a text, which may be left out."""


Said = str | Callable[[Any, Mapping[str, Any]], str]
"""What a command prints when it is done; a function gets the reply and the arguments."""


class Variant(NamedTuple):
    """A command, and routes of the HTTP API, for an operation with some arguments fixed."""

    name: str
    said: Said
    help: str
    http: tuple[str, ...]
    fixed: Mapping[str, object]


class Terminal(Protocol):
    """How a command reaches the node that the user chose, and prints its reply."""

    as_json: bool

    @property
    def is_for_people(self) -> bool:
        """Whether the user has asked for neither JSON nor quiet output."""

    def do(self, operation: Operation[P, R], *_: P.args, **arguments: P.kwargs) -> R:
        """Run an operation on the node, and return its reply."""

    def say(self, reply: object, text: str) -> None:
        """Print what a change did."""

    def print_lines(self, reply: object, lines: Iterable[str]) -> None:
        """Print these lines, or the reply if the user has asked for JSON."""

    def show(self, rows: Sequence[object], columns: Sequence[str]) -> None:
        """Print these columns of a list."""

    def warn(self, text: str) -> None:
        """Print a warning on the standard error."""

    def warn_of(self, silent: Sequence[str], so: str) -> None:
        """Warn that these nodes didn't answer, if there are any."""


class CommandHandler(NamedTuple):
    """A function that implements a command of an operation. See `Operation.command`."""

    run: Callable[..., None]
    parameters: tuple[click.Parameter, ...]
    without: tuple[str, ...]


class RouteHandler(NamedTuple):
    """A function that serves HTTP routes of an operation. See `Operation.route`."""

    run: Callable[..., Awaitable[object]]
    routes: tuple[str, ...]
    fixed: Mapping[str, object]
    body_bytes_max: int | None


class Operation(Generic[P, R_co]):
    """A function with all that the doors need to know of it. Call it as the function itself.

    name: what a request on the control socket and a command are called. right: what users need;
    None: only the node's owner may ask. http: methods and paths whose calls need no code of their
    own, such as `DELETE /api/users/{user}`. In braces are arguments, or the name by which one row
    of the list is chosen; in front may be a tag that is needed besides `right`, or `anonymous`
    for a route without a login.
    said: what the command prints when it is done, with arguments and fields of the reply in
    braces; or what makes that. columns: those that the command prints of a list, unless it is told
    others, if `chooses`. If these are not enough, use the methods `route` and `command`.
    """

    def __init__(
        self,
        run: Callable[Concatenate[NodeParts, P], Awaitable[R_co]],
        *,
        name: str,
        right: Right | None,
        http: tuple[str, ...],
        said: Said,
        columns: tuple[str, ...],
        chooses: bool,
    ) -> None:
        self.run = run
        self.name = name
        self.right = right
        self.said = said
        self.columns = columns
        self.chooses = chooses
        self.help = inspect.getdoc(run) or ""
        self.variants = [Variant(name, said, self.help, http, {})]
        self.route_handlers: list[RouteHandler] = []
        self.command_handlers: list[CommandHandler] = []

    def also(
        self,
        name: str,
        *,
        said: str = "",
        text: str,
        http: str | tuple[str, ...] = (),
        **fixed: object,
    ) -> None:
        """Give it one more command, which has some of the arguments `fixed`, and its own help."""
        self.variants.append(Variant(name, said, inspect.cleandoc(text), _places(http), fixed))

    def route(
        self, *routes: str, body_bytes_max: int | None = None, **fixed: object
    ) -> Callable[[F], F]:
        """Add HTTP routes whose request or response differs from the operation's own format.

        The routes are written as for `http`. The decorated function gets the `Call`, and the
        arguments that it names. Its docstring goes into the reference.

        If the function names `reply`, the operation has already run, with the arguments from the
        path and those in `fixed`. Otherwise, the function runs the operation with `Call.ask`.
        """

        def add(run: F) -> F:
            self.route_handlers.append(RouteHandler(run, routes, fixed, body_bytes_max))
            return run

        return add

    def command(
        self, *parameters: click.Parameter, without: tuple[str, ...] = ()
    ) -> Callable[[F], F]:
        """Add a command whose output comes from the decorated function.

        The command has the operation's name and help text. But if the function has a docstring,
        the function's own name and docstring are used.

        The command takes the operation's arguments, except those in `without`, and `parameters`.
        The function gets the `Terminal`, and the arguments that it names. If it names `reply`, the
        operation has already run. Otherwise, the function runs the operation itself.
        """

        def add(run: F) -> F:
            self.command_handlers.append(CommandHandler(run, parameters, without))
            return run

        return add

    async def __call__(self, node: NodeParts, /, *args: P.args, **kwargs: P.kwargs) -> R_co:
        return await self.run(node, *args, **kwargs)

    @cached_property
    def parameters(self) -> Mapping[str, inspect.Parameter]:
        """What it takes besides the node, each with its type."""
        _, *rest = inspect.signature(self.run).parameters.values()
        return {one.name: one.replace(annotation=self._hints[one.name]) for one in rest}

    @cached_property
    def arguments(self) -> type[msgspec.Struct]:
        """The form of its arguments in a request."""
        fields = [
            (one.name, one.annotation)
            if one.default is one.empty
            else (one.name, one.annotation, one.default)
            for one in self.parameters.values()
        ]
        return msgspec.defstruct(
            self.name, fields, frozen=True, kw_only=True, forbid_unknown_fields=True
        )

    @property
    def reply(self) -> type[R_co]:
        """The type of what it returns."""
        kind: type[R_co] = self._hints["return"]
        return kind

    @cached_property
    def _hints(self) -> dict[str, Any]:
        return get_type_hints(self.run, localns={"NodeParts": object}, include_extras=True)


def operation(
    *,
    name: str | None = None,
    right: Right | None = None,
    http: str | tuple[str, ...] = (),
    said: Said = "",
    columns: tuple[str, ...] = (),
    chooses: bool = False,
) -> Callable[[Callable[Concatenate[NodeParts, P], Awaitable[R_co]]], Operation[P, R_co]]:
    """Make an operation of a function, called as it is unless `name` says otherwise."""

    def make(run: Callable[Concatenate[NodeParts, P], Awaitable[R_co]]) -> Operation[P, R_co]:
        return Operation(
            run,
            name=name or run.__name__,
            right=right,
            http=_places(http),
            said=said,
            columns=columns,
            chooses=chooses,
        )

    return make


def _places(http: str | tuple[str, ...]) -> tuple[str, ...]:
    return (http,) if isinstance(http, str) else http


def serve(controls: Controls, node: NodeParts, operations: Iterable[Operation[Any, Any]]) -> None:
    """Put operations into the table of what can be asked of a node."""
    for one in operations:
        run = partial(one.run, node)
        if one.right is None:
            controls.add(one.name, one.arguments, run)
        else:
            check, seen = partial(one.right.check, node), partial(one.right.seen, node)
            controls.add(one.name, one.arguments, run, check=check, seen=seen)


def option_of(parameter: inspect.Parameter) -> Option | Secret | Word | None:
    """Return how the command line takes an argument; None: as a word, if it needs one."""
    found = (
        one for one in get_args(parameter.annotation)[1:] if isinstance(one, (Option, Secret, Word))
    )
    return next(found, None)


def columns_argument(row: type[msgspec.Struct]) -> click.Argument:
    """Return the argument that chooses the columns of a list, from the fields of `row`."""
    choice = click.Choice(row.__struct_fields__)
    return click.Argument(["columns"], type=choice, nargs=-1, metavar="[COLUMN]...")


def vhost_option() -> click.Option:
    """Return the option `-p`, for a command that applies it differently from its operation."""
    return click.Option(
        _VHOST.names, default="/", show_default=True, metavar=_VHOST.metavar, help=_VHOST.help
    )
