"""Commands of `leveret ctl` that are made from the descriptions of operations alone."""

from __future__ import annotations

import inspect
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, Protocol, get_args, get_origin

import click
import msgspec

from leveret.management.operations.operation import (
    Operation,
    Option,
    Secret,
    Variant,
    Word,
    option_of,
)
from leveret.management.operations.replies import Listed


class Terminal(Protocol):
    """How a command reaches the node that the user chose, and prints its reply."""

    def do(self, operation: Operation[..., Any], **arguments: object) -> Any:  # noqa: ANN401 - any reply
        """Run an operation on the node, and return its reply."""

    def say(self, reply: object, text: str) -> None:
        """Print what a change did."""

    def show(self, rows: Sequence[object], columns: Sequence[str]) -> None:
        """Print these columns of a list."""

    def warn_of(self, silent: Sequence[str], so: str) -> None:
        """Warn that these nodes didn't answer, if there are any."""


Connect = Callable[[Callable[..., None]], Callable[..., None]]
"""Adds the options that choose a node to a command, and passes it a `Terminal` as `target`."""


def commands_of(operation: Operation[..., Any], connect: Connect) -> Iterator[click.Command]:
    """Yield the commands of an operation, if its description says what they print."""
    if operation.said or operation.columns:
        for variant in operation.variants:
            yield _command(operation, variant, connect)


def help_of(text: str) -> str:
    """Return a help in which the lines of lists are kept as they are."""
    return text.replace("\nColumns:", "\n\b\nColumns:").replace("\nExamples:", "\n\b\nExamples:")


def _command(operation: Operation[..., Any], variant: Variant, connect: Connect) -> click.Command:
    @connect
    def run(*, target: Terminal, columns: tuple[str, ...] = (), **arguments: object) -> None:
        reply = target.do(operation, **arguments, **variant.fixed)
        if operation.columns and isinstance(reply, Listed):
            target.show(reply.rows, columns or operation.columns)
            target.warn_of(reply.silent, "the list may be incomplete")
        elif operation.columns:
            target.show(reply, columns or operation.columns)
        elif callable(variant.said):
            target.say(reply, variant.said(reply, arguments))
        else:
            known = arguments | msgspec.to_builtins(reply)
            words = {name: _word(value) for name, value in known.items()}
            target.say(reply, variant.said.format_map(words))

    command = click.command(variant.name, help=help_of(variant.help))(run)
    made = [found for one in operation.parameters.values() if (found := _made(one))]
    if operation.chooses:
        (row,) = get_args(operation.reply)
        choice = click.Choice(row.__struct_fields__)
        made.append(click.Argument(["columns"], type=choice, nargs=-1, metavar="[COLUMN]..."))
    command.params[:0] = made
    return command


def _made(parameter: inspect.Parameter) -> click.Parameter | None:
    """Return how the command line takes an argument; None: it doesn't."""
    option, kind = option_of(parameter), parameter.annotation
    match option:
        case Secret():
            read = secret(is_new=option.is_new)
            return click.Argument([parameter.name], required=False, callback=read)
        case Word():
            return click.Argument([parameter.name], required=False)
        case Option():
            return _option(parameter, option)
    if parameter.default is not parameter.empty:
        return None
    if kind == list[str]:
        return click.Argument([parameter.name], nargs=-1)
    if kind == dict[str, int]:
        return click.Argument([parameter.name], type=_Numbers())
    choice = click.Choice(get_args(kind)) if get_origin(kind) is Literal else None
    return click.Argument([parameter.name], type=choice)


def _option(parameter: inspect.Parameter, option: Option) -> click.Option:
    default = parameter.default if option.default is None else option.default
    names = option.names or (f"--{parameter.name.replace('_', '-')}",)
    is_list = list[str] in get_args(get_args(parameter.annotation)[0])
    return click.Option(
        [parameter.name, *names],
        type=click.Choice(option.choices) if option.choices else _Words() if is_list else None,
        default=default,
        is_flag=default is False,
        show_default=default is not False and default not in (None, ""),
        metavar=option.metavar,
        help=option.help,
    )


def secret(*, is_new: bool) -> Callable[[click.Context, click.Parameter, str | None], str]:
    """Return what gets a password: the argument, what is typed, or what is piped in."""

    def read(_: object, __: object, given: str | None) -> str:
        if given is not None:
            return given
        if sys.stdin.isatty():
            typed = click.prompt("Password", hide_input=True, confirmation_prompt=is_new, err=True)
            return str(typed)
        return sys.stdin.readline().rstrip("\r\n")

    return read


class _Words(click.ParamType):  # type: ignore[type-arg]  # generic in new releases only
    """Texts with commas between them."""

    name = "words"

    def convert(self, value: Any, param: object, ctx: object) -> list[str]:  # noqa: ANN401 - click's
        return [word.strip() for word in value.split(",") if word.strip()]


class _Numbers(click.ParamType):  # type: ignore[type-arg]  # generic in new releases only
    """A JSON object of whole numbers."""

    name = "numbers"

    def convert(self, value: Any, param: object, ctx: object) -> dict[str, int]:  # noqa: ANN401 - click's
        try:
            limits = json.loads(value)
        except ValueError:
            limits = None
        if not isinstance(limits, dict) or not all(type(most) is int for most in limits.values()):
            raise click.UsageError(
                "the limits must be a JSON object of whole numbers such as "
                f"'{{\"max-connections\": 10}}', not {value!r}"
            )
        return limits


def _word(value: object) -> object:
    return ", ".join(map(str, value)) if isinstance(value, (list, tuple)) else value
