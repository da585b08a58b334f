"""The `leveret ctl` command group."""
# ruff: noqa: PLC0415 - `ping` must not wait for the import of all operations

from __future__ import annotations

from collections.abc import Iterator
from difflib import get_close_matches
from typing import Final

import click

from leveret.cli.ctl.options import (
    url_options,
)
from leveret.cli.ctl.ping import ping

NO_TRUNCATION_WIDTH: Final = 1000
"""A column width so large that click never truncates a command's name or description."""
SECTION_ORDER: Final = (
    "Nodes",
    "Queues",
    "Messages",
    "Users",
    "Virtual",
    "Policies",
    "Definitions",
)
"""The order of the leading help sections, each identified by the first word of its title."""


def _all_commands() -> Iterator[tuple[str, click.Command]]:
    """Yield each command with the name of the module that determines its help section.

    Generated commands come first, so that hand-written commands are imported only if needed.
    """
    from leveret.cli.ctl.target import pass_target
    from leveret.management.click_commands import commands_of
    from leveret.management.operations.registry import OPERATIONS, find_instances

    for operation in OPERATIONS.values():
        for command in commands_of(operation, pass_target):
            yield operation.function.__module__, command
    seen: set[click.Command] = {ctl}
    for module, command in find_instances(click.Command, "leveret.cli.ctl"):
        if command not in seen:
            seen |= {command, *getattr(command, "commands", {}).values()}
            operation_of_command = OPERATIONS.get(command.name or "")
            if operation_of_command:
                yield operation_of_command.function.__module__, command
            else:
                yield module.__name__, command


def commands_by_subject() -> dict[str, list[click.Command]]:
    """Return all commands, grouped by help section and sorted by name."""
    from leveret.management.operations.registry import help_heading_of

    found: dict[str, list[click.Command]] = {}
    for module, command in sorted(_all_commands(), key=lambda pair: pair[1].name or ""):
        found.setdefault(help_heading_of(module), []).append(command)
    first = [title for word in SECTION_ORDER for title in found if title.startswith(word)]
    return {title: found[title] for title in (*first, *sorted(found))}


class _CtlGroup(click.Group):
    """A click group that lists its commands by section, with their full descriptions."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [one.name or "" for commands in commands_by_subject().values() for one in commands]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name == ping.name:
            return ping
        return next((one for _, one in _all_commands() if one.name == cmd_name), None)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        try:
            return super().resolve_command(ctx, args)
        except click.UsageError as error:
            if close := get_close_matches(name, self.list_commands(ctx), n=1):
                ctx.fail(f"{error.message} Did you mean {close[0]!r}?")
            raise

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, commands in commands_by_subject().items():
            with formatter.section(title):
                rows = [
                    (one.name or "", one.get_short_help_str(NO_TRUNCATION_WIDTH))
                    for one in commands
                ]
                formatter.write_dl(rows, col_max=NO_TRUNCATION_WIDTH)


@click.group(cls=_CtlGroup)
@url_options
def ctl() -> None:
    """Show and change a running node and its cluster.

    If exactly one node runs below .leveret in the current folder, the command finds it. Otherwise,
    choose a node with --data-dir or --node. You need access to the data folder of the node.

    From another machine, use --url. The command asks for the password, unless it is in the
    variable LEVERET_CTL_PASSWORD, or a token is in LEVERET_CTL_TOKEN.

    \b
    Examples:
      leveret ctl status
      leveret ctl cluster status --node node-2
      leveret ctl cluster status --data-dir /var/lib/leveret --json
      leveret ctl --url https://ada@mq.example.com:15671 list_queues
      leveret ctl add_user ada
      leveret ctl set_permissions -p / ada '.*' '.*' '.*'

    \b
    Exit codes:
      0   done
      2   the command line is wrong
      4   the data folder cannot be read
      5   no running node was found, or it does not answer
      6   the node refused, or could not do it now; the error says why
      70  internal failure
    """  # noqa: D301 - click's marker against rewrapping
