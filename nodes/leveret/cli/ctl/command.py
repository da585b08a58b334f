"""`leveret ctl`: asks a running node, over the control socket in its data folder."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import click

from leveret.cli.ctl.target import asks
from leveret.management.click_commands import commands_of
from leveret.management.operations.registry import OPERATIONS, find, subject_of

LONG: Final = 1000
"""Longer than any name or description, so that none is cut."""
FIRST: Final = ("Nodes", "Queues", "Messages", "Users", "Virtual", "Policies", "Definitions")
"""The help begins with the subjects whose headings start with these words."""


def _commands() -> Iterator[tuple[str, click.Command]]:
    """Yield each command with its module's name; those with their own code are imported last."""
    for operation in OPERATIONS.values():
        for command in commands_of(operation, asks):
            yield operation.run.__module__, command
    inner: set[click.Command] = {ctl}
    for module, command in find(click.Command, "leveret.cli.ctl"):
        if command not in inner:
            inner |= {command, *getattr(command, "commands", {}).values()}
            described = OPERATIONS.get(command.name or "")
            yield described.run.__module__ if described else module.__name__, command


def subjects() -> dict[str, list[click.Command]]:
    """Return all commands under the headings of the help, each list in alphabetical order."""
    found: dict[str, list[click.Command]] = {}
    for module, command in sorted(_commands(), key=lambda pair: pair[1].name or ""):
        found.setdefault(subject_of(module), []).append(command)
    first = [title for word in FIRST for title in found if title.startswith(word)]
    return {title: found[title] for title in (*first, *sorted(found))}


class _Verbs(click.Group):
    """Lists the commands by subject, each with its whole description."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [one.name or "" for commands in subjects().values() for one in commands]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return next((one for _, one in _commands() if one.name == cmd_name), None)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, commands in subjects().items():
            with formatter.section(title):
                rows = [(one.name or "", one.get_short_help_str(LONG)) for one in commands]
                formatter.write_dl(rows, col_max=LONG)


@click.group(cls=_Verbs)
def ctl() -> None:
    """Show and change a running node and its cluster.

    If exactly one node runs below .leveret in the current folder, the command finds it. Otherwise,
    choose a node with --data-dir or --node. You need access to the data folder of the node.

    \b
    Examples:
      leveret ctl status
      leveret ctl cluster status --node node-2
      leveret ctl cluster status --data-dir /var/lib/leveret --json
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
    """  # noqa: D301 - click's mark for lines that are kept as they are
