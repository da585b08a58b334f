"""Commands of `leveret ctl`, built from the descriptions of the operations."""

from __future__ import annotations

import inspect
import json
import sys
from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any, Literal, get_args, get_origin

import click
import msgspec

from leveret.management.operations.operation import (
    CommandHandler,
    Operation,
    Option,
    Secret,
    Terminal,
    Variant,
    Word,
    columns_argument,
    option_of,
)
from leveret.management.operations.replies import Listed

Connect = Callable[[Callable[..., None]], Callable[..., None]]
"""Adds the options that choose a node to a command, and passes it a `Terminal` as `target`."""


class OperationCommand(click.Command):
    """A command that was built from the description of an operation."""


def commands_of(operation: Operation[..., Any], connect: Connect) -> Iterator[click.Command]:
    """Yield the commands that an operation describes."""
    if operation.said or operation.columns:
        for variant in operation.variants:
            yield _command(operation, variant, connect)
    for handler in operation.command_handlers:
        yield handler_command(operation, handler, connect)


def handler_command(
    operation: Operation[..., Any], handler: CommandHandler, connect: Connect
) -> click.Command:
    """Return the command for a handler, as `Operation.command` describes it."""
    wanted = inspect.signature(handler.run).parameters
    takes_all = any(one.kind is one.VAR_KEYWORD for one in wanted.values())

    @connect
    @wraps(handler.run)
    def run(*, target: Terminal, **arguments: object) -> None:
        if "reply" in wanted:
            own = {name: one for name, one in arguments.items() if name in operation.parameters}
            arguments["reply"] = target.do(operation, **own)
        handler.run(
            target, **{name: one for name, one in arguments.items() if takes_all or name in wanted}
        )

    text = inspect.getdoc(handler.run)
    name = handler.run.__name__ if text else operation.name.rpartition(" ")[2]
    command = _build(name, text or operation.help, run)
    replaced = {*handler.without, *(one.name for one in handler.parameters)}
    inherited = [one for one in _parameters(operation) if one.name not in replaced]
    command.params[:0] = [*inherited, *handler.parameters]
    return command


def _build(name: str, text: str, run: Callable[..., None]) -> click.Command:
    for heading in ("Columns:", "Examples:"):  # \b stops click from wrapping these lists
        text = text.replace(f"\n{heading}", f"\n\b\n{heading}")
    return click.command(name, OperationCommand, help=text)(run)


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

    command = _build(variant.name, variant.help, run)
    made = _parameters(operation)
    if operation.chooses:
        made.append(columns_argument(*get_args(operation.reply)))
    command.params[:0] = made
    return command


def _parameters(operation: Operation[..., Any]) -> list[click.Parameter]:
    return [found for one in operation.parameters.values() if (found := _made(one))]


def _made(parameter: inspect.Parameter) -> click.Parameter | None:
    """Return how the command line takes an argument; None: it doesn't."""
    option, kind = option_of(parameter), parameter.annotation
    match option:
        case Secret():
            read = _secret(is_new=option.is_new)
            return click.Argument([parameter.name], required=False, callback=read)
        case Word():
            return click.Argument([parameter.name], required=False, default=parameter.default)
        case Option():
            return _option(parameter, option)
    if parameter.default is not parameter.empty:
        return None
    if kind == list[str]:
        return click.Argument([parameter.name], nargs=-1)
    if kind == dict[str, int]:
        return click.Argument([parameter.name], type=_Numbers())
    if get_origin(kind) is Literal:
        return click.Argument([parameter.name], type=click.Choice(get_args(kind)))
    return click.Argument([parameter.name], type=int if kind is int else None)


def _option(parameter: inspect.Parameter, option: Option) -> click.Option:
    default = parameter.default if option.default is None else option.default
    names = option.names or (f"--{parameter.name.replace('_', '-')}",)
    is_list = list[str] in get_args(get_args(parameter.annotation)[0])
    kind = click.IntRange(*option.within) if option.within else _Words() if is_list else None
    return click.Option(
        [parameter.name, *names],
        type=click.Choice(option.choices) if option.choices else kind,
        default=default,
        is_flag=default is False,
        show_default=default is not False and default not in (None, ""),
        metavar=option.metavar,
        help=option.help,
    )


def _secret(*, is_new: bool) -> Callable[[click.Context, click.Parameter, str | None], str]:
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
