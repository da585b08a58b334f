"""`leveret ctl`: the state of a node, and the limit of its memory."""

from __future__ import annotations

import click

from leveret.cli.ask import ask_once
from leveret.cli.ctl.tables import node_table
from leveret.cli.ctl.target import Target, command_of
from leveret.cli.figures import bytes_text
from leveret.management.operations.cluster.node import set_vm_memory_high_watermark, status
from leveret.node.configuration.units import WATERMARK


@command_of(
    set_vm_memory_high_watermark,
    click.Argument(["watermark"], nargs=-1, required=True, metavar="FRACTION | absolute SIZE"),
    has_quiet=True,
)
def _set_vm_memory_high_watermark(target: Target, watermark: tuple[str, ...]) -> None:
    reply = target.do(set_vm_memory_high_watermark, watermark=_given(watermark))
    limit_bytes = reply.memory_limit_bytes
    target.say(
        reply,
        f"{reply.node} now makes publishers wait when it uses more than {bytes_text(limit_bytes)} "
        "of memory"
        if limit_bytes is not None
        else (
            f"nothing was changed, because {reply.node} cannot find out how much memory "
            "its machine has"
        ),
    )


def _given(words: tuple[str, ...]) -> str:
    """Return the watermark in the form of the setting.

    Raises:
        click.BadParameter: it is none.
    """
    expected = (
        "expected a fraction of the total memory, such as `0.4`, or a fixed size, such as "
        "`absolute 2GiB`"
    )
    match words:
        case ("absolute", text):
            is_absolute = True
        case (text,):
            is_absolute = False
        case _:
            raise click.BadParameter(expected)
    try:
        watermark = WATERMARK.parse(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    if (watermark.fraction is None) != is_absolute:
        raise click.BadParameter(expected)
    return text


@command_of(status)
def _status(target: Target) -> None:
    target.report(ask_once(target.folder(), status.name, status.reply), node_table)
