"""`leveret ctl`: stopping and starting what a node's process does."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click
import trio

from leveret.cli.ask import ask_node
from leveret.cli.ctl.target import Target, asks
from leveret.cli.exits import NodeUnreachable, NotDone
from leveret.management.operations.application import ApplicationState

SUBJECT: Final = "Nodes and cluster"
WITHIN_S: Final = 60.0
LOOK_S: Final = 0.2


@click.command("stop_app")
@asks
def stop_app(*, target: Target) -> None:
    """Stop the broker on this node, but keep its process running.

    As on SIGTERM, the node disconnects its clients, and other nodes take over its queues.
    Its transient queues are lost. The cluster continues to work as long as a majority of its
    nodes is running. To start the node again, use start_app.

    \b
    Examples:
      leveret ctl stop_app --node node-2
    """  # noqa: D301 - click's mark for lines that are kept as they are
    state = _bring_to(target, "stop_app", "stopped")
    target.say(state, "the node is stopped; start it again with: leveret ctl start_app")


@click.command("start_app")
@asks
def start_app(*, target: Target) -> None:
    """Start the node again after stop_app.

    The command returns when the node serves clients.

    \b
    Examples:
      leveret ctl start_app --node node-2
    """  # noqa: D301
    target.say(_bring_to(target, "start_app", "running"), "running")


def _bring_to(target: Target, verb: str, wanted: str) -> ApplicationState:
    """Ask for `verb` until the node is as `wanted`.

    Raises:
        Failure: it is not there, or not so in time.
    """
    return trio.run(_brought_to, target.folder(), verb, wanted)


async def _brought_to(folder: Path, verb: str, wanted: str) -> ApplicationState:
    was_there = False
    with trio.move_on_after(WITHIN_S):
        while True:
            try:
                reply = await ask_node(folder, verb, ApplicationState)
            except NodeUnreachable:
                # Between the two its socket is another one; before, there is none.
                if not was_there:
                    raise
            else:
                was_there = True
                if reply.state == wanted:
                    return reply
            await trio.sleep(LOOK_S)
    raise NotDone(
        f"the node did not reach the state '{wanted}' within {WITHIN_S:g} s; look at `leveret ctl "
        "status` and the node's log"
    )
