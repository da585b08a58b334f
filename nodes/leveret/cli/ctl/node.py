"""`leveret ctl status` and `leveret ctl set_vm_memory_high_watermark`."""

from __future__ import annotations

import click
import msgspec

from leveret.cli.control_client import call_node_blocking
from leveret.cli.ctl.tables import print_cluster_status, print_node_status
from leveret.cli.ctl.target import CtlTarget, custom_command
from leveret.cli.formatting import format_bytes
from leveret.management.operations.cluster.node import set_vm_memory_high_watermark, status
from leveret.management.operations.cluster.status import cluster_status
from leveret.node.configuration.units import WATERMARK


@custom_command(
    set_vm_memory_high_watermark,
    click.Argument(["watermark"], nargs=-1, required=True, metavar="FRACTION | absolute SIZE"),
    has_quiet=True,
)
def _set_vm_memory_high_watermark(target: CtlTarget, watermark: tuple[str, ...]) -> None:
    reply = target.invoke(
        set_vm_memory_high_watermark, watermark=_parse_watermark_arguments(watermark)
    )
    limit_bytes = reply.memory_limit_bytes
    target.print_result(
        reply,
        f"{reply.node} now makes publishers wait when it uses more than "
        f"{format_bytes(limit_bytes)} of memory"
        if limit_bytes is not None
        else (
            f"nothing was changed, because {reply.node} cannot find out how much memory "
            "its machine has"
        ),
    )


def _parse_watermark_arguments(words: tuple[str, ...]) -> str:
    """Convert rabbitmqctl-style arguments to the setting's watermark syntax.

    Raises:
        click.BadParameter: the arguments aren't a valid watermark.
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


@custom_command(status)
def _status(target: CtlTarget) -> None:
    if target.remote is not None:
        show_cluster(target)
        return
    target.print_reply(
        call_node_blocking(target.node_folder(), status.name, status.reply), print_node_status
    )


def show_cluster(target: CtlTarget) -> None:
    """Print the cluster's status. With a URL, that is only what the HTTP API shows of the nodes."""
    if target.remote is None:
        target.print_reply(target.invoke(cluster_status), print_cluster_status)
        return
    try:
        nodes = msgspec.json.decode(
            target.remote.request("GET", "nodes"), type=list[dict[str, object]]
        )
    except msgspec.MsgspecError as error:
        target.fail(f"the node's answer cannot be read: {error}")
    columns = "name", "running", "mem_used", "mem_alarm", "disk_free", "disk_free_alarm"
    target.print_reply(nodes, lambda rows: target.print_table(rows, columns))
