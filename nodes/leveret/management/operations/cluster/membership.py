"""`cluster remove`: a node leaves the cluster, in two steps.

First the groups let it go: it keeps the log and loses its vote (`Replicas.let_go`), so nothing
depends on it any more. That lasts only while somebody asks for it: a removal that is broken off
has changed nothing, and the node has all its votes again after `LET_GO_S`. Only when the last group
has let it go does the catalog strike it off, for ever; then it stops by itself, or may be gone.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Final

import msgspec
import trio

from leveret.catalog.commands import RemoveNode
from leveret.catalog.model import Node
from leveret.management.operations.admin import Admin
from leveret.management.operations.changes import change
from leveret.management.operations.controls import ControlError
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.replies import GroupVotes, JoinGuide, Leaving, Removed, Token
from leveret.management.operations.rights import ADMINISTRATOR
from leveret.transport import Address, NodeId
from leveret.transport.listener import is_loopback

from .naming import find_member, no_room

LET_GO_S: Final = 10.0
"""How long a node is without its votes after each request to let it go."""
TELL_WITHIN_S: Final = 1.5
REMOVE_WITHIN_S: Final = 4.0
"""How long `cluster remove` waits for the groups; the catalog may take as long as that again."""
LOOK_S: Final = 0.1


@operation(name="cluster remove", right=ADMINISTRATOR, http="DELETE /api/cluster/nodes/{node}")
async def cluster_remove(parts: NodeParts, node: str) -> Removed:
    """Remove NODE from the cluster permanently.

    NODE is a name or a number, and may be offline or lost. First, every Raft group moves its
    replicas to other nodes; until then you can interrupt the command, and nothing has changed.
    Then the node stops and disconnects its clients. Its data folder cannot be used again. More
    than half of the nodes must be running, before and after.

    Examples:
      leveret ctl cluster remove node-3
      leveret ctl cluster remove 3 --yes --json
    """
    leaving = await cluster_let_go(parts, node)
    with trio.move_on_after(REMOVE_WITHIN_S):
        while leaving.groups:
            await trio.sleep(LOOK_S)
            leaving = await cluster_let_go(parts, node)
    if leaving.groups:
        groups = " ".join(map(str, leaving.groups))
        why = f": {leaving.waits_for}" if leaving.waits_for else ""
        raise ControlError(
            "unavailable",
            f"the removal of {leaving.name} has not finished, because its replicas are still "
            f"moving (Raft groups {groups}){why}",
            remedy="try again later",
        )
    member = NodeId(leaving.node)
    # A removal that is not answered in time may happen later: its votes must not be back then.
    parts.replicas.let_go(member, math.inf)
    try:
        await change(parts, RemoveNode(member))
    except ControlError as error:
        if error.kind == "refused":
            parts.replicas.let_go(member, 0)
        raise
    return Removed(node=leaving.node, name=leaving.name)


@operation(name="cluster let_go")
async def cluster_let_go(parts: NodeParts, node: str) -> Leaving:
    """Have no group count on a node for a while, and return which ones still do.

    Raises:
        ControlError: it cannot be, as too few nodes are there; the text says which are missing.
    """
    member = find_member(parts, node)
    names = {member.id: member.name for member in parts.catalog.model.nodes()}
    up = {int(parts.admin.node), *map(int, parts.admin.others)} & names.keys()
    _check_asked(member, names, asked=parts.admin.node)
    if parts.catalog.model.is_placing_paused:
        raise ControlError(
            "refused",
            f"{member.name} cannot be removed while rebalancing is paused, because its replicas "
            "must first move to other nodes",
            remedy="to resume rebalancing, run: leveret ctl cluster rebalance --resume",
        )
    told = await _tell_all(parts.admin, up, member.id, for_s=LET_GO_S)
    try:
        leaving = _still_needed(member, names, up, told)
    except ControlError:
        await _tell_all(parts.admin, up, member.id, for_s=0)
        raise
    if leaving.groups and (reason := no_room(parts)):
        return msgspec.structs.replace(leaving, waits_for=reason)
    return leaving


@operation(name="node let_go")
async def let_go_here(parts: NodeParts, node: int, for_s: float) -> list[GroupVotes]:
    """Have the groups that this node leads not count on another one, or on this one itself."""
    parts.replicas.let_go(NodeId(node), for_s)
    return [
        GroupVotes(
            term=status.term,
            is_led=status.is_ready,
            voters=sorted(status.voters),
            learners=sorted(status.learners),
            is_settled=status.is_settled,
        )
        for status in (group.status() for group in parts.groups)
    ]


def _check_asked(node: Node, names: Mapping[int, str], *, asked: NodeId) -> None:
    """Raise ControlError unless there is another node than `node`, and that one was asked."""
    others = [name for number, name in sorted(names.items()) if number != node.id]
    if not others:
        raise ControlError(
            "refused", f"{node.name} cannot be removed, because it is the last node of the cluster"
        )
    if node.id == asked:
        raise ControlError(
            "refused",
            f"{node.name} cannot remove itself",
            remedy=f"run this command on another node: {' or '.join(others)}",
        )


def _check_majority(
    node: Node, names: Mapping[int, str], voters: set[int], up: set[int], *, is_led: bool
) -> None:
    """Raise ControlError unless enough voters of a group are there to let `node` go.

    The catalog does not say it: after a loss of many nodes it has more than vote.
    """
    others = voters - {node.id}
    if others and 2 * len(others & up) <= len(others):
        stopped = _named(others - up, names)
        raise ControlError(
            "unavailable",
            f"{node.name} cannot be removed now, because too few of the other nodes are running "
            f"({len(others & up)} of {len(others)})",
            remedy=(
                f"start {stopped}, then try again. If you cannot start a node, remove that "
                "node first"
            ),
        )
    if not is_led and 2 * len(voters & up) <= len(voters):
        down = _named(voters - up, names)
        raise ControlError(
            "unavailable",
            f"{node.name} cannot be removed, because too few nodes are running "
            f"({len(voters & up)} of {len(voters)})",
            remedy=(
                f"start {down}, then try again. If that is impossible, see `leveret ctl "
                "cluster survive --help`"
            ),
        )


def _named(nodes: set[int], names: Mapping[int, str]) -> str:
    return " and ".join(names.get(node, f"node {node}") for node in sorted(nodes))


async def _tell_all(
    admin: Admin, nodes: Collection[int], leaving: int, *, for_s: float
) -> dict[int, list[GroupVotes] | ControlError]:
    """Tell nodes to let one go for so long; return what each answers."""
    told: dict[int, list[GroupVotes] | ControlError] = {}

    async def tell(node: int) -> None:
        try:
            told[node] = await admin.ask(
                NodeId(node),
                let_go_here,
                within_s=TELL_WITHIN_S,
                node=leaving,
                for_s=for_s,
            )
        except ControlError as error:
            told[node] = error

    async with trio.open_nursery() as nursery:
        for node in sorted(nodes):
            nursery.start_soon(tell, node)
    return told


def _still_needed(
    node: Node,
    names: Mapping[int, str],
    up: set[int],
    told: Mapping[int, list[GroupVotes] | ControlError],
) -> Leaving:
    """Return which groups still count on `node`, by what all nodes have told.

    Raises:
        ControlError: it cannot be removed now.
    """
    failed = {number: answer for number, answer in told.items() if isinstance(answer, ControlError)}
    outdated = {number for number, error in failed.items() if error.kind == "malformed"}
    if outdated:
        raise ControlError(
            "unavailable",
            "cannot remove a node during an upgrade; these nodes still run an older version of "
            f"Leveret: {_named(outdated, names)}",
            remedy="upgrade all nodes first",
        )
    answers = [by for by in told.values() if not isinstance(by, ControlError)]
    if not answers:  # not even this node's own
        raise next(iter(failed.values()))
    groups: list[int] = []
    waits_for = ""
    for number, views in enumerate(zip(*answers, strict=False)):
        # What the leader says; without one, who knows of the latest term.
        votes = max(views, key=lambda by: (by.is_led, by.term))
        _check_majority(node, names, set(votes.voters), up, is_led=votes.is_led)
        if votes.is_led and votes.is_settled and node.id not in votes.voters:
            continue
        groups.append(number)
        newcomers = (set(votes.learners) & up) - {node.id}
        if newcomers:
            waits_for = f"{_named(newcomers, names)} must first receive all data"
    if groups and failed:
        waits_for = f"{_named(set(failed), names)} does not answer"
    return Leaving(node=node.id, name=node.name, groups=groups, waits_for=waits_for)


@operation(name="cluster add")
async def cluster_add(parts: NodeParts) -> JoinGuide:
    """Print the command that adds a node.

    Run the printed command on the new machine. It contains the cluster's token, so anybody who
    reads it can join the cluster.

    Examples:
      leveret ctl cluster add
      leveret ctl cluster add --data-dir /var/lib/leveret
    """
    token = _token(parts)
    at = _reached_at(parts)
    return JoinGuide(
        cluster=parts.identity.cluster,
        address=str(at),
        token=token.hex(),
        is_local=is_loopback(at.host),
    )


@operation(name="cluster token")
async def cluster_token(parts: NodeParts) -> Token:
    """Print the token that nodes need to join.

    Keep it secret: anybody who has it can join the cluster.

    Examples:
      leveret ctl cluster token > token
    """
    return Token(token=_token(parts).hex())


def _token(parts: NodeParts) -> bytes:
    token = parts.endpoints.token
    if token is None or parts.endpoints.peers is None:
        raise ControlError(
            "unavailable",
            f"other nodes cannot connect to {parts.identity.name}, because it was started without "
            "--peer-listen",
            remedy=(
                "restart the node with --peer-listen HOST:25672, where HOST is this "
                "machine's address. The node keeps its data"
            ),
        )
    return token


def _reached_at(parts: NodeParts) -> Address:
    """Return where other nodes reach this one: not where it listens, if that is everywhere."""
    endpoints = parts.endpoints
    assert endpoints.peers is not None
    member = endpoints.member
    if member is None:
        return endpoints.peers
    return member.members.get(member.node, endpoints.peers)
