"""`leveret ctl scrub` and `leveret ctl repair`."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

import click
import trio
from rich.progress import Progress

from leveret.cli.ask import ask_node, ask_once
from leveret.cli.ctl.tables import new_console
from leveret.cli.ctl.target import Target, command_of, flag, print_json
from leveret.cli.exits import DataUnusable, NodeUnreachable, NotDone
from leveret.cli.figures import bytes_text
from leveret.cli.find import find_node, is_running, stopped_node
from leveret.cli.say import say
from leveret.management.operations import repair as operations
from leveret.management.operations.repair import Scrub, Scrubs
from leveret.node.repair.losses import Losses
from leveret.node.repair.offline import CannotRepair, repair_folder
from leveret.node.visible import visible
from leveret.storage import FolderInUse, RealDisk, StorageError

POLL_INTERVAL_S: Final = 0.25
REPAIRED_WITHIN_S: Final = 10.0
"""How long `scrub` waits for a repair that makes no progress."""
SCRUB_WITHIN_S: Final = 15.0
"""How long `repair` waits for its scrub: a queue may be standing still meanwhile."""
PREVIEWS_SHOWN: Final = 5


@command_of(
    operations.scrub,
    flag("--status", "Only show the progress and the damage found so far."),
    without=("start",),
)
def _scrub(target: Target, *, status: bool) -> None:
    folder, as_json = target.any_folder(), target.as_json
    found = ask_once(folder, "scrub", Scrubs, start=not status)
    if not status:
        found = trio.run(partial(_follow, folder, found, is_quiet=as_json))
    if as_json:
        print_json(found)
    else:
        say("\n".join(map(_summary, found.nodes)))
        for name in found.silent:
            say(f"{name}: no answer; it is down, or runs an older version")
    if any(node.lost for node in found.nodes):
        raise NotDone("some messages are damaged on all nodes; run `leveret ctl repair`")


async def _follow(
    folder: Path, found: Scrubs, *, is_quiet: bool, within_s: float = math.inf
) -> Scrubs:
    end_s = trio.current_time() + within_s
    with Progress(console=new_console(), transient=True, disable=is_quiet) as progress:
        bars = {node.name: progress.add_task(node.name, total=None) for node in found.nodes}
        changed_s = trio.current_time()
        while any(node.is_running for node in found.nodes) or (
            any(node.damaged > node.lost for node in found.nodes)
            and trio.current_time() < changed_s + REPAIRED_WITHIN_S
        ):
            if trio.current_time() > end_s:
                break
            await trio.sleep(POLL_INTERVAL_S)
            before, found = found, await ask_node(folder, "scrub", Scrubs, start=False)
            if found != before:
                changed_s = trio.current_time()
            for node in found.nodes:
                if node.name in bars:
                    progress.update(
                        bars[node.name], total=node.total_bytes, completed=node.done_bytes
                    )
    return found


def _find_damage(folder: Path, *, is_quiet: bool) -> bool:
    """Scrub, so that all losses are shown at once; return whether that is finished."""
    found = ask_once(folder, "scrub", Scrubs, start=True)
    found = trio.run(partial(_follow, folder, found, is_quiet=is_quiet, within_s=SCRUB_WITHIN_S))
    return not any(node.is_running or node.damaged > node.lost for node in found.nodes)


def _summary(node: Scrub) -> str:
    if node.is_running:
        progress = f"checked {bytes_text(node.done_bytes)} of {bytes_text(node.total_bytes)} so far"
    elif node.passes:
        progress = f"checked {bytes_text(node.total_bytes)}"
    else:
        progress = "checked everything when it started"
    if not (node.damaged_files or node.repaired or node.damaged):
        return f"{node.name}: {progress}; no damage"
    return (
        f"{node.name}: {progress}. Since its start, damaged journal files: {node.damaged_files};"
        f" records repaired: {node.repaired}, not yet repaired: {node.damaged - node.lost},"
        f" lost: {node.lost}"
    )


@command_of(
    operations.repair, flag("--yes", "Don't ask."), flag("--dry-run", "Only show what is lost.")
)
def _repair(target: Target, *, yes: bool, dry_run: bool) -> None:
    as_json = target.as_json
    agreed: list[Losses] = []

    def is_agreed(losses: Losses) -> bool:
        if not as_json:
            say(_described(losses))
        if not dry_run and (yes or _confirm()):
            agreed.append(losses)
        return bool(agreed)

    folder = _find(target.data_dir, target.node_name)
    if is_running(folder):
        if not _find_damage(folder, is_quiet=as_json):
            click.echo(
                "The nodes are still checking or repairing their data, so more may be lost. "
                "To follow them, run `leveret ctl scrub`.",
                err=True,
            )
        losses = ask_once(folder, "repair", Losses)
        if losses.messages and is_agreed(losses):
            ask_once(folder, "repair", Losses, agreed=losses.entries)
        next_step = "The queues continue without these messages."
    else:
        losses = _repair_stopped(folder, is_agreed)
        next_step = "You can start the node now."
    if as_json:
        print_json(losses)
    elif not (losses.messages or losses.notes):
        say("Nothing is lost." if is_running(folder) else f"Nothing is lost. {next_step}")
    elif agreed:
        say(f"Done. {next_step}")
    if (losses.messages or losses.notes) and not (agreed or dry_run):
        raise NotDone("nothing was given up")


def _confirm() -> bool:
    try:
        return click.confirm("Go on without this data?", err=True)
    except click.Abort:
        return False


def _find(data_dir: Path | None, name: str | None) -> Path:
    try:
        return find_node(data_dir, name, is_any_member=True)
    except NodeUnreachable:
        if name is not None or (folder := stopped_node()) is None:
            raise
        return folder


def _repair_stopped(folder: Path, is_agreed: Callable[[Losses], bool]) -> Losses:
    if not (folder / "segments").is_dir():
        raise DataUnusable(f"{folder} is not the data folder of a node; check --data-dir")
    owner = folder.stat()
    if os.geteuid() == 0 and owner.st_uid:  # or the node couldn't read the new files
        os.setgid(owner.st_gid)
        os.setuid(owner.st_uid)
    logging.getLogger("leveret").addHandler(logging.NullHandler())  # its lines are for a node's log
    try:
        with closing(RealDisk(folder)) as disk:
            return trio.run(partial(repair_folder, disk, is_agreed))
    except FolderInUse:
        raise NotDone(
            f"the node of {folder} is still starting. If its log names this command, stop the "
            "node first"
        ) from None
    except CannotRepair as error:
        raise NotDone(str(error)) from None
    except (StorageError, OSError) as error:
        raise DataUnusable(
            f"the data in {folder} cannot be repaired: {error}; restore a back-up"
        ) from None


def _described(losses: Losses) -> str:
    lines = []
    for lost in losses.messages:
        numbers = ", ".join(f"{a} to {b}" if a < b else str(a) for a, b in lost.ranges)
        lines.append(
            f"Queue {lost.queue!r} in {lost.vhost!r}: {lost.count} waiting messages are lost "
            f"(numbers {numbers})."
        )
        lines += [
            visible(f"  {one.number}  {one.routing_key}  {one.body_start}")
            for one in lost.previews[:PREVIEWS_SHOWN]
        ]
        if len(lost.previews) > PREVIEWS_SHOWN:
            lines.append("  … --json shows more of them")
    return "\n".join([*lines, *losses.notes])
