"""`leveret ctl cluster`: looks at the cluster and changes it."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import click
import trio
from rich.progress import Progress

from leveret.cli.ask import ask_node, ask_once
from leveret.cli.ctl.tables import cluster_tables, copies_table, new_console, rebalanced_table
from leveret.cli.ctl.target import Target, command_of, flag, print_json
from leveret.cli.exits import InternalFailure, NotDone
from leveret.cli.figures import bytes_text
from leveret.cli.say import say
from leveret.management.operations.cluster.leadership import cluster_rebalance, cluster_transfer
from leveret.management.operations.cluster.membership import (
    cluster_add,
    cluster_remove,
    cluster_token,
)
from leveret.management.operations.cluster.status import cluster_status
from leveret.management.operations.cluster.survival import cluster_survive
from leveret.management.operations.replies import (
    ClusterStatus,
    CopiesMove,
    JoinGuide,
    Leaving,
    Rebalanced,
    Removed,
    Survivor,
    Token,
    Transferred,
)

SUBJECT: Final = "Nodes and cluster"
LOOK_EVERY_S: Final = 0.5
GONE_WITHIN_S: Final = 120.0
YES: Final = flag("--yes", "Do not ask for confirmation.")


@click.group()
def cluster() -> None:
    """Show and change the cluster.

    You can ask any node. It asks the others if necessary.

    \b
    Examples:
      leveret ctl cluster status
      leveret ctl cluster rebalance
      leveret ctl cluster remove node-3
    """  # noqa: D301 - click's mark for lines that are kept as they are


@command_of(cluster_status)
def _status(target: Target, reply: ClusterStatus) -> None:
    target.report(reply, cluster_tables)


@command_of(cluster_transfer)
def _transfer(target: Target, reply: Transferred) -> None:
    text = f"node {reply.now} leads group {reply.group}; before, it was node {reply.before}"
    if reply.before == reply.now:
        text = f"node {reply.now} is already the leader of group {reply.group}"
    target.say(reply, text)


@command_of(
    cluster_rebalance,
    flag("--plan", "Only show which groups have to move."),
    flag("--pause", "Keep all replicas where they are, until you use --resume."),
    flag("--resume", "Let the nodes move replicas again."),
)
def _rebalance(target: Target, *, plan: bool, pause: bool, resume: bool) -> None:
    folder = target.any_folder()
    if pause or resume:
        if pause and resume:
            raise click.UsageError("--pause and --resume cannot be used together")
        ask_once(folder, "cluster pause_copies", object, is_paused=pause)
        if not target.as_json:
            say("nodes no longer move replicas" if pause else "nodes can move replicas again")
        return
    if plan:
        target.report(ask_once(folder, "cluster copies", list[CopiesMove]), copies_table)
        return
    trio.run(partial(_until_placed, folder, is_quiet=target.as_json))
    reply = ask_once(folder, "cluster rebalance", Rebalanced)
    target.report(reply, rebalanced_table)
    if reply.failed:
        first = reply.failed[0]
        raise NotDone(
            f"{len(reply.failed)} Raft groups could not change their leader; try again. Group "
            f"{first.group} gave this reason: {first.text}"
        )


@command_of(
    cluster_remove, YES, flag("--no-wait", "Do not wait until the node has left all groups.")
)
def _remove(target: Target, node: str, *, yes: bool, no_wait: bool) -> None:
    folder, as_json = target.any_folder(), target.as_json
    if not yes:
        click.confirm(f"Remove {node} permanently?", abort=True, err=True)
    reply = trio.run(partial(_let_go_and_remove, folder, node, is_quiet=as_json))
    if not as_json:
        say(f"{reply.name} was removed from the cluster")
    if not no_wait:
        trio.run(partial(_wait_until_gone, folder, reply, is_quiet=as_json))
    if as_json:
        print_json(reply)


@command_of(
    cluster_survive,
    YES,
    click.Option(
        ["--group", "groups"],
        type=int,
        multiple=True,
        help="Only this group, whose other replicas are lost; can be repeated.",
    ),
    without=("is_agreed",),
)
def _survive(target: Target, groups: tuple[int, ...], *, yes: bool) -> None:
    folder = target.folder()
    only = {"groups": list(groups)} if groups else {}  # earlier releases do not know it
    told = ask_once(folder, "cluster survive", Survivor, is_agreed=False, **only)
    lost = " and ".join(told.lost)
    if not yes:
        if told.lost_queues:
            say(
                f"{told.lost_queues} queues will lose their messages, because {told.name} has no "
                "replica of them. Check whether another remaining node has these queues.",
                err=True,
            )
        if told.may_lose:
            say(
                f"If the cluster continues without {lost}, the newest confirmed messages may "
                "be lost.",
                err=True,
            )
        click.confirm(
            f"Afterwards, you must never start {lost} with the old data again. Continue with only "
            f"{told.name}?",
            abort=True,
            err=True,
        )
    ask_once(folder, "cluster survive", Survivor, is_agreed=True, **only)
    if target.as_json:
        print_json(told)
    else:
        say(
            f"{told.name} will continue alone when you restart it. After that, run:\n"
            + "\n".join(f"  leveret ctl cluster remove {name}" for name in told.lost)
        )


@command_of(cluster_add)
def _add(target: Target, reply: JoinGuide) -> None:
    target.report(reply, _print_join_guide)


def _print_join_guide(reply: JoinGuide) -> None:
    join = f"leveret node --join {reply.address} --token {reply.token}"
    if reply.is_local:
        say(
            "To start another node on this machine, run this command. Change the ports and the"
            " folder if they\nare already in use:\n\n"
            f"  {join}"
            " --peer-listen 127.0.0.1:25680 --listen 127.0.0.1:5680 --data-dir .leveret/new\n\n"
            f"Other machines cannot reach {reply.address}. Before they can join, restart each"
            " node of the cluster\nwith --peer-listen and the address that others can reach."
        )
    else:
        say(
            f"Run this on the new machine, with its own address in place of HOST:\n\n  {join}"
            " --peer-listen HOST:25672\n\n"
            "Port 25672 must be open between all machines. For later starts, leave out --join and"
            " --token.\nTo see when the node is up to date: leveret ctl cluster status"
        )


@command_of(cluster_token)
def _token(target: Target, reply: Token) -> None:
    target.say(reply, reply.token)


for _command in (_status, _transfer, _rebalance, _remove, _survive, _add, _token):
    cluster.add_command(_command)


async def _until_placed(folder: Path, *, is_quiet: bool) -> None:
    """Wait until each group has its copies where they are to be, and show how far that is."""
    total = 0
    with (
        suppress(InternalFailure),
        Progress(  # an earlier release does not know the question
            console=new_console(), transient=True, disable=is_quiet
        ) as progress,
    ):
        task = progress.add_task("copies")
        while moves := await ask_node(folder, "cluster copies", list[CopiesMove]):
            if all(move.waits_for for move in moves):
                waiting = " ".join(str(move.group) for move in moves)
                say(f"replicas of groups {waiting} cannot move yet: {moves[0].waits_for}", err=True)
                return
            total = max(total, len(moves))
            most = moves[0].bytes_per_s_max
            limit = f", each node sends up to {bytes_text(most)}/s" if most else ""
            progress.update(
                task,
                total=total,
                completed=total - len(moves),
                description=f"moving the replicas of {len(moves)} of {total} Raft groups{limit}",
            )
            await trio.sleep(LOOK_EVERY_S)


async def _let_go_and_remove(folder: Path, node: str, *, is_quiet: bool) -> Removed:
    """Wait until no group counts on the node, say how far it is, and remove it.

    Raises:
        Failure: it cannot be removed, or that takes too long; then it stays.
    """
    said = ""
    give_up_at_s = trio.current_time() + GONE_WITHIN_S
    while (leaving := await ask_node(folder, "cluster let_go", Leaving, node=node)).groups:
        why = leaving.waits_for and f": {leaving.waits_for}"
        said, before = f"groups {' '.join(map(str, leaving.groups))}{why}", said
        if said != before and not is_quiet:
            say(f"  {leaving.name} is still needed by {said}")
        if trio.current_time() > give_up_at_s:
            raise NotDone(
                f"could not remove {leaving.name} within {GONE_WITHIN_S:g} s, because some Raft "
                f"groups still need it ({said}). Look at `leveret ctl cluster status`, then try "
                "again"
            )
        await trio.sleep(LOOK_EVERY_S)
    return await ask_node(folder, "cluster remove", Removed, node=node)


async def _wait_until_gone(folder: Path, removed: Removed, *, is_quiet: bool) -> None:
    """Wait until no group has the node among its members, and say how far it is.

    Raises:
        NotDone: it takes too long; it goes on by itself.
    """
    said: list[int] = []
    with trio.move_on_after(GONE_WITHIN_S):
        while groups := _groups_with(
            removed.node, await ask_node(folder, "cluster status", ClusterStatus)
        ):
            if groups != said and not is_quiet:
                say(f"  {removed.name} is leaving groups {' '.join(map(str, groups))}")
            said = groups
            await trio.sleep(LOOK_EVERY_S)
        if not is_quiet:
            say(f"{removed.name} has left all groups")
        return
    raise NotDone(
        f"the removal of {removed.name} is taking longer than {GONE_WITHIN_S:g} s, and continues "
        "in the background. To follow it, run `leveret ctl cluster status`"
    )


def _groups_with(node: int, status: ClusterStatus) -> list[int]:
    return [
        group.group for group in status.groups if node in {member.node for member in group.members}
    ]
