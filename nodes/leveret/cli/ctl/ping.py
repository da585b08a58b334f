"""`leveret ctl ping`. Health probes run it all day, so it imports neither trio nor the broker."""

from __future__ import annotations

import json
import socket
from pathlib import Path

import click

from leveret.cli.ctl.options import chosen_remote, node_options, quiet_options
from leveret.cli.exits import NodeUnreachable
from leveret.cli.node_discovery import find_node
from leveret.cli.node_requests import command_error, translate_socket_errors
from leveret.cli.reply_limits import REPLY_BYTES_MAX, REPLY_TIMEOUT_S
from leveret.management.socket_path import short_socket_path


@click.command()
@node_options
@quiet_options
def ping(
    *, data_dir: Path | None, node_name: str | None, as_json: bool, quiet: bool, **_: object
) -> None:
    """Check that the node answers.

    \b
    Examples:
      leveret ctl ping
    """  # noqa: D301 - click's marker against rewrapping
    if remote := chosen_remote(data_dir, node_name):
        answer = remote.run("ping", b"{}")
    else:
        answer = _request_status(find_node(data_dir, node_name, accepts_any_member=True))
    try:
        reply = json.loads(answer)
        if "error" in reply:
            raise command_error(**reply["error"])
        phase = reply["ok"]["phase"]
    except (ValueError, LookupError, TypeError):
        raise NodeUnreachable("the node gave no valid answer; look at its log") from None
    if as_json:
        click.echo(json.dumps({"phase": phase}, indent=2))
    elif not quiet:
        click.echo("Ping succeeded")


def _request_status(folder: Path) -> bytes:
    with translate_socket_errors(folder), socket.socket(socket.AF_UNIX) as control:
        control.settimeout(REPLY_TIMEOUT_S)
        with short_socket_path(folder) as path:
            control.connect(path)
        control.sendall(b'{"do": "status"}\n')
        with control.makefile("rb") as replies:
            return replies.readline(REPLY_BYTES_MAX)
