"""`scrub` looks for damage on all nodes; `repair` gives up messages that no node has whole."""

from __future__ import annotations

from typing import Final

import msgspec
import trio

from leveret.broker.queues.replicated import machine
from leveret.node.repair.losses import Losses, lost_messages

from .cluster_wide import ask_each
from .controls import ControlError
from .operation import operation
from .parts import NodeParts

SUBJECT: Final = "Nodes and cluster"
ASK_WITHIN_S: Final = 8.0


class Scrub(msgspec.Struct, frozen=True):
    """Of one node. The counts of damage are since its start; `lost` is a part of `damaged`."""

    name: str
    is_running: bool
    done_bytes: int
    total_bytes: int
    passes: int
    damaged_files: int
    damaged: int
    repaired: int
    lost: int


class Scrubs(msgspec.Struct, frozen=True):
    """silent: the names of the nodes that didn't answer."""

    nodes: list[Scrub]
    silent: list[str]


@operation()
async def scrub(parts: NodeParts, *, start: bool) -> Scrubs:
    """Check all stored data on all nodes now, and repair what is damaged.

    Every node also does this by itself (see storage.scrub_interval_s). Clients can go on working.
    If you interrupt the command, the nodes continue.

    Examples:
      leveret ctl scrub
      leveret ctl scrub --status    shows the progress, and starts nothing
    """
    answers, silent = await ask_each(parts, scrub_here, within_s=ASK_WITHIN_S, start=start)
    return Scrubs([answer for _, answer in sorted(answers.items())], silent)


@operation(name="node scrub")
async def scrub_here(parts: NodeParts, *, start: bool) -> Scrub:
    """Return the same of this node."""
    if start:
        parts.scrubber.start()
    return scrub_status(parts)


def scrub_status(parts: NodeParts) -> Scrub:
    """Return this node's progress, and the damage that it has found."""
    scrubber, repairer = parts.scrubber, parts.replicas.repairer
    return Scrub(
        parts.identity.name,
        scrubber.is_running,
        scrubber.done_bytes,
        scrubber.total_bytes,
        scrubber.passes,
        parts.journal.damaged_files,
        repairer.damaged,
        repairer.repaired + scrubber.repaired,
        sum(len(group_log.lost) for group_log in parts.journal.logs),
    )


@operation()
async def repair(parts: NodeParts, *, agreed: tuple[tuple[int, int], ...] = ()) -> Losses:
    """Show what is damaged beyond repair, and go on without it if you agree.

    Nodes repair damaged data by themselves as long as any node has a whole copy. You need this
    command only if a node's log names it. It also works for a node that doesn't start: pass that
    node's folder with --data-dir.

    Examples:
      leveret ctl repair
      leveret ctl repair --data-dir /var/lib/leveret --yes
    """
    answers, _ = await ask_each(parts, lost_entries, within_s=ASK_WITHIN_S)
    losses = Losses()
    for node, entries in sorted(answers.items()):
        new = [
            one for one in entries if one not in losses.entries and (not agreed or one in agreed)
        ]
        if new:
            found = await parts.admin.ask(
                node,  # type: ignore[arg-type]
                repair_here,
                within_s=ASK_WITHIN_S,
                entries=new,
                is_agreed=bool(agreed),
            )
            losses.messages.extend(found.messages)
            losses.entries.extend(new)
    return losses


@operation(name="node lost_entries")
async def lost_entries(parts: NodeParts) -> list[tuple[int, int]]:
    """Return group and index of the entries that this node has found to be lost."""
    return [(one.number, index) for one in parts.journal.logs for index in sorted(one.lost)]


@operation(name="node repair")
async def repair_here(
    parts: NodeParts, *, entries: list[tuple[int, int]], is_agreed: bool
) -> Losses:
    """Return the messages in these lost entries, and delete them if that is agreed."""
    losses = Losses()
    for group, shard in zip(parts.replicas.groups, parts.machines, strict=True):
        group_log = group.member.log
        lost = group_log.lost & {index for number, index in entries if number == group.number}
        if not lost or not isinstance(shard, machine.ShardMachine):
            continue
        remains = {at: parts.journal.files.read_unchecked(group_log.row(at)) for at in lost}
        found = list(lost_messages(shard, parts.catalog.model, lost, remains.__getitem__))
        losses.messages.extend(found)
        if is_agreed:
            for one in found:
                group.submit(machine.settle(one.uid, one.ranges), lambda _: None)
            applied = trio.Event()
            group.submitted(applied.set)
            with trio.move_on_after(ASK_WITHIN_S / 2):
                await applied.wait()
            if not applied.is_set():
                raise ControlError(
                    "timeout",
                    f"Raft group {group.number} has no leader",
                    remedy="look at `leveret ctl cluster status`, then try again",
                )
            parts.replicas.repairer.wake()
    return losses
