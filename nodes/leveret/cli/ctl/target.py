"""The node that a verb asks, and how its answer is printed: for people, programs or scripts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial, wraps
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

import click
import msgspec

from leveret.cli.ask import ask_once
from leveret.cli.ctl.tables import new_console, new_table
from leveret.cli.find import find_node
from leveret.cli.say import say
from leveret.management.click_commands import handler_command
from leveret.management.operations.operation import CommandHandler, Operation
from leveret.node.visible import visible, visible_json

F = TypeVar("F", bound=Callable[..., object])


def node_options(command: F) -> F:
    """Add the options to a verb."""
    options = [
        click.option(
            "--data-dir",
            type=click.Path(path_type=Path, file_okay=False),
            metavar="DIR",
            help="Data folder of the node to ask.",
        ),
        click.option(
            "--node",
            "node_name",
            metavar="NAME",
            help="Name or number of the node to ask, in .leveret/cluster or .leveret.",
        ),
        click.option("--json", "as_json", is_flag=True, help="Print JSON."),
    ]
    for option in reversed(options):
        command = option(command)
    return command


def json_text(reply: object) -> str:
    """Return an answer as indented JSON: its values are exact, and a terminal can show it."""
    return visible_json(msgspec.json.format(msgspec.json.encode(reply), indent=2).decode())


def print_json(reply: object) -> None:
    """Print an answer as indented JSON."""
    click.echo(json_text(reply))


P = ParamSpec("P")
R = TypeVar("R")


class Target:
    """Which node is asked, and in which form its answers are printed."""

    def __init__(
        self, data_dir: Path | None, node_name: str | None, *, as_json: bool, is_quiet: bool
    ) -> None:
        self.data_dir = data_dir
        self.node_name = node_name
        self.as_json = as_json
        """Programs read it: all there is to know is wanted."""
        self._is_quiet = is_quiet

    @property
    def is_for_people(self) -> bool:
        """Whether lists are tables, which may get a column more: no script counts them."""
        return not self.as_json and not self._is_quiet

    def do(self, operation: Operation[P, R], *_: P.args, **arguments: P.kwargs) -> R:
        """Have the node do something; return its answer. Blocks.

        Raises:
            Failure: it does not run, or did not do it; the text says what to do.
        """
        return ask_once(self.any_folder(), operation.name, operation.reply, **arguments)

    def any_folder(self) -> Path:
        """Return the data folder of the chosen node, or else of any member of a local cluster."""
        return find_node(self.data_dir, self.node_name, is_any_member=True)

    def folder(self) -> Path:
        """Return the data folder of the one node that is meant, where another will not do.

        Raises:
            Failure: it is not clear which one is.
        """
        return find_node(self.data_dir, self.node_name)

    def say(self, reply: object, text: str) -> None:
        """Print what a change did: `text`, or the reply as JSON, or nothing."""
        if self.as_json:
            print_json(reply)
        elif not self._is_quiet:
            say(visible(text))

    def print_lines(self, reply: object, lines: Iterable[str]) -> None:
        """Print these lines, or the reply if the user has asked for JSON."""
        for line in [json_text(reply)] if self.as_json else map(visible, lines):
            click.echo(line)

    def report(self, reply: R, describe: Callable[[R], object]) -> None:
        """Print the reply with `describe`, or as JSON if the user has asked for that."""
        (print_json if self.as_json else describe)(reply)

    def show(self, rows: Sequence[object], columns: Sequence[str]) -> None:
        """Print rows: a table, or JSON, or lines with tabs and without headings."""
        chosen = [{name: row.get(name) for name in columns} for row in msgspec.to_builtins(rows)]
        if self.as_json:
            print_json(chosen)
        elif self._is_quiet:
            for row in chosen:
                click.echo("\t".join(_line_cell(value) for value in row.values()))
        else:
            # Its headings are the names by which columns are asked for.
            table = new_table(*columns)
            for row in chosen:
                table.add_row(*(_cell(value) for value in row.values()))
            new_console().print(table)

    def warn(self, text: str) -> None:
        """Print a warning on the standard error."""
        say(f"leveret: {text}", err=True)

    def warn_of(self, silent: Sequence[str], so: str) -> None:
        """Say on the standard error which nodes told nothing, and what that means."""
        if silent:
            self.warn(f"{', '.join(silent)} did not answer: {so}")


def asks(run: Callable[..., None], *, has_quiet: bool = True) -> Callable[..., None]:
    """Add the options that choose a node and an output format, and pass them on as `target`."""

    @wraps(run)
    def with_target(
        *,
        data_dir: Path | None,
        node_name: str | None,
        as_json: bool,
        quiet: bool = False,
        **arguments: object,
    ) -> None:
        run(target=Target(data_dir, node_name, as_json=as_json, is_quiet=quiet), **arguments)

    text = "Print no headings, and separate columns with tabs."
    add_quiet = click.option("-q", "--quiet", is_flag=True, help=text)
    return node_options(add_quiet(with_target) if has_quiet else with_target)


def command_of(
    operation: Operation[..., Any],
    *parameters: click.Parameter,
    without: tuple[str, ...] = (),
    has_quiet: bool = False,
) -> Callable[[Callable[..., None]], click.Command]:
    """Like `Operation.command`, for a command that needs prompts, progress bars or files."""
    connect = partial(asks, has_quiet=has_quiet)
    return lambda run: handler_command(operation, CommandHandler(run, parameters, without), connect)


def flag(name: str, text: str) -> click.Option:
    """Return an option that takes no value."""
    return click.Option([name], is_flag=True, help=text)


def _cell(value: object) -> str:
    match value:
        case None:
            return ""
        case bool():
            return "true" if value else "false"
        case [*items]:
            return f"[{', '.join(_cell(item) for item in items)}]"
        case {}:
            return msgspec.json.encode(value).decode()
    return str(value)


def _line_cell(value: object) -> str:
    """Return a cell in which a backslash always begins an escape, so that scripts can undo them."""
    return visible(_cell(value).replace("\\", "\\\\"))
