"""The commands `purge_queue` and `delete_queue`, which also revoke the calls that they remove."""

from __future__ import annotations

import click

from leveret.management.operations.operation import CommandTarget
from leveret.node.operations.catalog_access import ChangeOutcome
from leveret.node.plurals import Count, were

from .call_purge import SELECTED_CALLS_MAX, CallSelection, select_calls
from .deletion import delete_previewed_queue
from .listing import PurgeResult, confirm_if_system_queue, delete_queue, list_queues, purge_queue
from .selection import purge_selection


@purge_queue.command()
def _purge_command(target: CommandTarget, vhost: str, queue: str) -> None:
    confirm_if_system_queue(target, vhost, queue)
    calls = _select_calls(target, vhost, queue)
    count = 0 if calls is None else _purge_calls(target, vhost, queue, calls)
    if calls is None or _has_waiting_dead_letters(target, vhost, queue):
        count += target.invoke(purge_queue, vhost=vhost, queue=queue).messages
    target.print_result(
        PurgeResult(messages=count),
        f'{Count(count, "messages")} of queue "{queue}" {were(count)} deleted',
    )


@delete_queue.command()
def _delete_command(
    target: CommandTarget, vhost: str, queue: str, *, if_empty: bool, if_unused: bool
) -> None:
    confirm_if_system_queue(target, vhost, queue)
    calls = None if if_empty else _select_calls(target, vhost, queue)
    if calls is None or not _delete_with_calls(target, vhost, queue, calls, if_unused=if_unused):
        target.invoke(
            delete_queue, vhost=vhost, queue=queue, if_empty=if_empty, if_unused=if_unused
        )
    target.print_result(ChangeOutcome(outcome="deleted"), f'queue "{queue}" is deleted')


def _select_calls(target: CommandTarget, vhost: str, queue: str) -> CallSelection | None:
    try:
        calls = target.invoke(select_calls, vhost=vhost, queue=queue)
    except click.ClickException:
        return None  # A node isn't upgraded yet, or else the plain removal reports the problem.
    if calls is not None and calls.obstacle:
        target.warn(f"the calls are not revoked, because {calls.obstacle}. They keep their state")
        return None
    return calls


def _purge_calls(target: CommandTarget, vhost: str, queue: str, calls: CallSelection) -> int:
    """Return the number of messages that all steps have removed."""
    bounds = [1, calls.until]
    count = 0
    while True:
        progress = target.invoke(
            purge_selection, vhost=vhost, queue=queue, queue_id=calls.queue_id, bounds=bounds
        )
        count += progress.messages
        if not progress.has_more:
            return count


def _delete_with_calls(
    target: CommandTarget, vhost: str, queue: str, calls: CallSelection, *, if_unused: bool
) -> bool:
    """Return whether the queue is deleted. Callers may fill it faster than the steps empty it."""
    count = 0
    while count <= SELECTED_CALLS_MAX:
        progress = target.invoke(
            delete_previewed_queue,
            vhost=vhost,
            queue=queue,
            queue_id=calls.queue_id,
            if_unused=if_unused,
        )
        if not progress.has_more:
            return True
        count += progress.messages
    target.warn("the last calls are not revoked, because more keep coming. They keep their state")
    return False


def _has_waiting_dead_letters(target: CommandTarget, vhost: str, queue: str) -> bool:
    """Only the plain purge removes these."""
    rows = target.invoke(list_queues, vhost=vhost, names=[queue]).rows
    return any(row.balance and row.balance.present_by_state.get("dead_letters") for row in rows)
