"""`cluster transfer` and `cluster rebalance`: who leads which group.

Each node seeks by itself to lead the groups whose turn it is. So a transfer also tells
all nodes whom to prefer, and a rebalance ends that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final

import trio

from leveret.catalog.commands import PausePlacing
from leveret.consensus.config import TRANSFER_LAG_MAX
from leveret.management.operations.admin import Admin
from leveret.management.operations.changes import change
from leveret.management.operations.controls import ControlError
from leveret.management.operations.http_call import Call, not_found
from leveret.management.operations.numbers import is_whole_number
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.replies import (
    CopiesMove,
    Moved,
    NotMoved,
    Rebalanced,
    Transferred,
)
from leveret.management.operations.rights import ADMINISTRATOR
from leveret.transport import NodeId

from .naming import find_group, find_member, low_disks, missing_nodes
from .status import ask_all, seen_groups

MOVE_WITHIN_S: Final = 3.0
"""A transfer takes milliseconds; one that meets a slow disk, or load, may take some elections."""
ASK_WITHIN_S: Final = MOVE_WITHIN_S + 1.0
TELL_WITHIN_S: Final = 1.0
LOOK_S: Final = 0.02


@operation(name="cluster transfer", right=ADMINISTRATOR)
async def cluster_transfer(parts: NodeParts, group: int, node: str) -> Transferred:
    """Make NODE the leader of GROUP.

    NODE is a name or a number. Clients continue to work, but messages that they acknowledged in
    the last moment may be delivered again. NODE stays the leader until it restarts or fails,
    or until you rebalance.

    Examples:
      leveret ctl cluster transfer 3 node-2
      leveret ctl cluster transfer 0 1
    """
    number, member = find_group(parts, group), find_member(parts, node)
    leader = number.leader
    if leader is None:
        raise ControlError(
            "unavailable",
            f"Raft group {number.number} has no leader at the moment",
            remedy="wait until a majority of its members is running",
        )
    if member.id != parts.admin.node and member.id not in parts.admin.others:
        raise ControlError(
            "unavailable", f"{member.name} is down", remedy="start it, or choose another node"
        )
    await _prefer(parts.admin, [number.number], member.id)
    if leader != member.id:
        try:
            await _move(parts.admin, leader, number.number, member.id)
        except ControlError:
            await _prefer(parts.admin, [number.number], None)
            raise
    return Transferred(group=number.number, before=leader, now=member.id)


@cluster_transfer.route("POST /api/cluster/groups/{group}/leader")
async def move_leader(call: Call, group: str, node: str) -> Transferred:
    """Make a node the leader of a Raft group."""
    if not is_whole_number(group):
        raise not_found(f"the Raft group must be given as a number, not {group!r}")
    return await call.ask(cluster_transfer, group=int(group), node=node)


@operation(name="cluster copies")
async def cluster_copies(parts: NodeParts) -> list[CopiesMove]:
    """Return which groups are still to move, or to get a copy more."""
    wanted, low = parts.placing.missing(), parts.placing.without_room()
    awaited = parts.placing.awaited()

    def waits_for(group: int) -> str:
        if group in low:
            return low_disks(parts, low[group])
        return "" if group in wanted else missing_nodes(parts, awaited[group])

    return [
        CopiesMove(
            group=group,
            members=sorted(parts.replicas.groups[group].configuration.voters),
            wanted=sorted(wanted.get(group, ())),
            waits_for=waits_for(group),
            bytes_per_s_max=parts.config.consensus.move_bytes_per_s,
        )
        for group in sorted({*wanted, *low, *awaited})
    ]


@operation(name="cluster pause_copies")
async def cluster_pause_copies(parts: NodeParts, *, is_paused: bool) -> None:
    """Have all copies stay where they are, or go on to where they are to be."""
    await change(parts, PausePlacing(is_paused))


@operation(name="cluster rebalance", right=ADMINISTRATOR)
async def cluster_rebalance(parts: NodeParts) -> Rebalanced:
    """Spread replicas and leaders over the nodes.

    The nodes do this by themselves when a node joins, leaves or starts. This command shows the
    progress, and waits until all replicas are in place. Then it distributes the leaders evenly,
    which also reverses earlier transfers. If you interrupt it, the replicas continue to move.

    Examples:
      leveret ctl cluster rebalance
      leveret ctl cluster rebalance --plan
      leveret ctl cluster rebalance --pause     before you stop many nodes for a long time
    """
    told = await ask_all(parts.admin)
    groups = seen_groups(told, parts)
    await _prefer(parts.admin, [group.group for group in groups], None)
    serving = [node for node, status in told.items() if status.phase != "stopping"]
    voters = {group.group: group.voters for group in groups}
    targets = spread(voters, serving, first=parts.catalog.model.placed)
    leaders = {group.group: group.leader for group in groups}
    moved, failed = await move_leaders(parts.admin, leaders, targets)
    leads = Counter(dict.fromkeys(serving, 0))
    leads.update(
        targets[number] if any(move.group == number for move in moved) else leader
        for number, leader in leaders.items()
        if leader is not None
    )
    return Rebalanced(moved=moved, failed=failed, leads=dict(sorted(leads.items())))


@cluster_rebalance.route("POST /api/rebalance/queues")
async def rebalance(call: Call) -> None:
    """Spread the leaders of the queues over the nodes."""
    await call.ask(cluster_rebalance)


def spread(
    voters: Mapping[int, Collection[int]],
    up: Collection[int],
    *,
    first: Callable[[int], Sequence[int]] = lambda _: (),
) -> dict[int, int]:
    """Return who should lead each group: the one whose turn it is, or one that leads least.

    voters: of each group. up: who can lead. A group whose voters are all down is left out.
    first: whose turn it is, if the catalog says that; it comes first.
    """
    targets: dict[int, int] = {}
    leads: Counter[int] = Counter()
    for number, ids in voters.items():
        placed = [node for node in first(number)[:1] if node in ids]
        if ids and (turn := (placed or sorted(ids)[number % len(ids) :])[0]) in up:
            targets[number] = turn
            leads[turn] += 1
    for number, ids in voters.items():
        able = sorted(node for node in ids if node in up)
        if number not in targets and able:
            targets[number] = min(able, key=lambda node: leads[node])
            leads[targets[number]] += 1
    return targets


async def move_leaders(
    admin: Admin, leaders: Mapping[int, int | None], targets: Mapping[int, int]
) -> tuple[list[Moved], list[NotMoved]]:
    """Have groups led by their targets; return what was done, and what was not and why."""
    moved: list[Moved] = []
    failed: list[NotMoved] = []

    async def move(number: int, leader: int, target: int) -> None:
        try:
            await _move(admin, leader, number, target)
        except ControlError as error:
            failed.append(NotMoved(group=number, text=error.text))
        else:
            moved.append(Moved(group=number, before=leader, now=target))

    async with trio.open_nursery() as nursery:
        for number, leader in leaders.items():
            if leader is None:
                failed.append(NotMoved(group=number, text="the group has no leader at the moment"))
            elif number not in targets:
                failed.append(
                    NotMoved(
                        group=number, text="none of the nodes that could lead the group is running"
                    )
                )
            elif targets[number] != leader:
                nursery.start_soon(move, number, leader, targets[number])
    return sorted(moved, key=lambda m: m.group), sorted(failed, key=lambda f: f.group)


async def _move(admin: Admin, leader: int, group: int, node: int) -> None:
    await admin.ask(NodeId(leader), transfer_here, within_s=ASK_WITHIN_S, group=group, node=node)


async def _prefer(admin: Admin, groups: Iterable[int], node: int | None) -> None:
    """Tell all nodes that can be reached; one that cannot has forgotten when it is back."""
    numbers = list(groups)

    async def tell(other: NodeId) -> None:
        try:
            await admin.ask(other, prefer_here, within_s=TELL_WITHIN_S, groups=numbers, node=node)
        except ControlError:
            return  # at worst it takes back what is its turn

    async with trio.open_nursery() as nursery:
        for other in (admin.node, *admin.others):
            nursery.start_soon(tell, other)


@operation(name="node prefer")
async def prefer_here(parts: NodeParts, groups: list[int], node: int | None) -> None:
    """Have this node seek to lead groups, or not, as another one was asked."""
    member = None if node is None else NodeId(node)
    for number in groups:
        parts.replicas.prefer(find_group(parts, number).number, member)


@operation(name="node transfer")
async def transfer_here(parts: NodeParts, group: int, node: int) -> None:
    """Hand a group that this node leads to another one."""
    led, member = find_group(parts, group), NodeId(node)
    if led.leader == member:
        return
    if not led.is_leader:
        text = f"node {parts.identity.node} is no longer the leader of group {led.number}"
        raise ControlError("unavailable", text, remedy="try again")
    status = led.status()
    if member not in status.peers:
        text = (
            f"node {node} cannot become the leader of group {led.number}, because it is not "
            "a voting member of this group"
        )
        raise ControlError(
            "refused",
            text,
            remedy=(
                "choose a voting member. `leveret ctl cluster status` marks the non-voting "
                "members with an asterisk (*)"
            ),
        )
    if status.peers[member].lag > TRANSFER_LAG_MAX:
        text = (
            f"node {node} cannot become the leader of group {led.number} yet, because it is "
            f"{status.peers[member].lag} log entries behind"
        )
        raise ControlError("unavailable", text, remedy="try again in a moment")
    with trio.move_on_after(MOVE_WITHIN_S):
        while led.leader != member:
            led.transfer(member)  # False while one is under way, or there is no link
            await trio.sleep(LOOK_S)
        return
    raise ControlError(
        "unavailable",
        f"node {node} did not become the leader of group {led.number} within {MOVE_WITHIN_S:g} s",
        remedy="check that the node works, then try again",
    )
