"""Damage to stored data: flipped bits, garbled bytes, zeroed sectors, files cut short or deleted.

Leveret promises that a confirmed message survives as long as one replica of it is whole. So each
fault here leaves one. It also stays clear of the last second of a journal, where some kinds of
damage look exactly like a torn write.
"""

from __future__ import annotations

from random import Random
from typing import Final

from chaos.simulation.disk import SECTOR_BYTES, SimulatedDisk
from chaos.simulation.world import World
from leveret.node.members.membership import MEMBER_FILE
from leveret.storage.cache import CommandCache
from leveret.storage.end_marker import NAME as END_FILE
from leveret.storage.end_marker import read_end
from leveret.storage.records import HEADER_BYTES
from leveret.storage.segments import list_segments, segment_name
from leveret.transport import NodeId

HARMS: Final = ("bit", "bit", "bytes", "sector", "cut", "delete")


def harm_files(world: World, node: NodeId, rng: Random) -> None:
    """Do a few things of any kind to a node's journal, snapshots and identity."""
    host = world.hosts[node]
    disk = host.disk
    if not disk.holds(END_FILE):
        return
    host.has_bad_disk = True
    disk.settle(END_FILE)
    for _ in range(rng.randint(1, 3)):
        sizes = _sizes(disk)
        if not sizes:
            return
        name, harm = rng.choice(sorted(sizes)), rng.choice(HARMS)
        offset = rng.randrange(sizes[name])
        world.trace(f"{host.name} is damaged: {harm} in {name} at {offset}")
        room = sizes[name] - offset
        if harm == "bit":
            disk.rot(name=name, offset=offset)
        elif harm == "bytes":
            disk.overwrite(name, offset, rng.randbytes(min(rng.randint(2, 200), room)))
        elif harm == "sector":
            disk.overwrite(name, offset, bytes(min(SECTOR_BYTES, room)))
        elif harm == "cut":
            disk.cut(name, offset)
        else:
            disk.lose(name)


def _sizes(disk: SimulatedDisk) -> dict[str, int]:
    """Return the files that may be harmed, and up to where."""
    end = read_end(disk)
    names = [segment_name(number) for number in list_segments(disk) if number < end.segment]
    names += [f"snapshots/{name}" for name in disk.list("snapshots") if name.endswith(".state")]
    sizes = {name: len(disk.content(name).rstrip(b"\0")) for name in names}
    if disk.holds(newest := segment_name(end.segment)):
        sizes[newest] = min(end.durable, len(disk.content(newest)))
    if disk.holds(MEMBER_FILE) and disk.holds(f"{MEMBER_FILE}.copy"):
        sizes[MEMBER_FILE] = len(disk.content(MEMBER_FILE))
    return {name: size for name, size in sizes.items() if size}


def garble_entries(world: World, node: NodeId, rng: Random) -> None:
    """Garble some entries of a running node, and have it forget the whole copies in its cache.

    The nodes take turns by the index, so that no entry is hit on two of them.
    """
    replicas, host = world.replicas(node), world.hosts[node]
    if replicas is None:
        return
    host.has_bad_disk = True
    logs = [group.member.log for group in replicas.groups]
    rows = [
        row
        for log in logs
        for index in log.table.indexes
        if index % len(world.hosts) == node - 1 and index <= log.commit_index
        if (row := log.row(index)) is not None and host.disk.holds(segment_name(row.segment))
    ]
    # The newest entries are those that somebody still needs.
    rows.sort(key=lambda row: (row.segment, row.offset))
    for row in rng.sample(rows[-30:], min(len(rows), rng.randint(1, 8))):
        start = rng.choice((0, HEADER_BYTES, HEADER_BYTES))
        noise = rng.randbytes(min(rng.randint(2, 60), HEADER_BYTES + row.length - start))
        host.disk.overwrite(segment_name(row.segment), row.offset + start, noise)
        world.trace(f"{host.name} is damaged: entry {row.entry} in segment {row.segment}")
    replicas.journal.cache = CommandCache(replicas.journal.cache.bytes_max)


def has_everything(world: World, node: NodeId) -> bool:
    """Whether a node's disk has all that any node has applied, and it is a voter in every group."""
    own = world.replicas(node)
    others = [world.replicas(other) for other in world.nodes]
    if own is None or own.repairer.damaged or None in others:
        return False
    for number, group in enumerate(own.groups):
        log = group.member.log
        newest = max((one.groups[number] for one in others if one), key=lambda g: g.applied_index)
        index = newest.applied_index
        if group.is_visited or log.durable_index < index:
            return False
        if log.known_term(index) != newest.member.log.known_term(index):
            return False
    return True
