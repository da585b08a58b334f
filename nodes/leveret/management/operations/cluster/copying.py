"""What a back-up fetches of a group, from the node that leads it."""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec
import trio
from xxhash import xxh3_64_intdigest

from leveret.consensus.messages import FetchEntries, FetchState, to_wire
from leveret.management.operations.controls import ControlError
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.replies import Digests, GroupDigest

from .naming import find_group

ANSWER_BYTES_MAX: Final = 32 << 20
"""Of one answer: an entry with a very large message comes in several."""
ASK_WITHIN_S: Final = 8.0


class Fetched(msgspec.Struct, frozen=True):
    """An answer of `size` octets, or a part of it: the message, as it travels between nodes.

    checksum: of all of it; another leader, or a later snapshot, answers something else.
    applied_index: which entry of the group the leader had applied last.
    now_ms: what it would have stamped one with.
    """

    applied_index: int
    now_ms: int
    size: int
    checksum: int
    part: bytes


@operation()
async def fetch(
    parts: NodeParts,
    group: int,
    snapshot_index: int = 0,
    offset: int = 0,
    indexes: tuple[int, ...] | None = None,
    at: int = 0,
) -> Fetched | None:
    """Return what the leader of the group has; None: nothing just now.

    indexes: of entries; None: a part of the snapshot's state is wanted, from `offset` on.
    at: from which octet of the answer on.
    """
    leader = find_group(parts, group).leader
    if leader is None:
        return None
    try:
        return await parts.admin.ask(
            leader,
            fetch_here,
            within_s=ASK_WITHIN_S,
            group=group,
            snapshot_index=snapshot_index,
            offset=offset,
            indexes=indexes,
            at=at,
        )
    except ControlError as error:
        if error.kind in {"unavailable", "timeout"}:
            return None  # another node will lead
        if error.kind == "malformed" and leader != parts.admin.node:
            raise ControlError(
                "unavailable",
                f"node {leader} runs an older version of Leveret, which does not support back-ups",
                remedy="upgrade all nodes first",
            ) from None
        raise


@operation(name="node fetch")
async def fetch_here(
    parts: NodeParts,
    group: int,
    snapshot_index: int = 0,
    offset: int = 0,
    indexes: tuple[int, ...] | None = None,
    at: int = 0,
) -> Fetched | None:
    """Return the same of this node's copy."""
    found = find_group(parts, group)
    if min(snapshot_index, offset, at, *(indexes or ())) < 0:
        raise ControlError("malformed", "the request contains a negative index or offset")
    request: FetchState | FetchEntries = (
        FetchState(snapshot_index, offset)
        if indexes is None
        else FetchEntries(snapshot_index, indexes)
    )
    if not found.is_leader:
        return None  # or it has not applied yet what an earlier one has confirmed
    answer = found.lend(request)
    if answer is None and isinstance(request, FetchState):
        await parts.replicas.save_snapshot(found.number)  # it is young, and had none yet
        answer = found.lend(request)
    if answer is None:
        return None
    octets = msgspec.msgpack.encode(to_wire(found.number, answer))
    part = octets[at : at + ANSWER_BYTES_MAX]
    checksum = xxh3_64_intdigest(octets)
    return Fetched(found.applied_index, found.now_ms(), len(octets), checksum, part)


@operation()
async def digests(parts: NodeParts) -> Digests:
    """Return the digests of the groups' states, for those that this node has a copy of."""
    found = []
    for group, machine in zip(parts.replicas.groups, parts.machines, strict=True):
        if group.is_visited:
            continue
        # Nothing is awaited between the index and the state that it is of.
        found.append(
            GroupDigest(
                group=group.number,
                applied_index=group.applied_index,
                digest=hashlib.blake2b(machine.snapshot(), digest_size=8).hexdigest(),
            )
        )
        await trio.lowlevel.checkpoint()
    return Digests(node=parts.identity.node, groups=found)
