"""Deletes or moves chosen messages of a queue that this node leads."""

from __future__ import annotations

from typing import Literal

import msgspec

from leveret.broker.queue_traits import is_built_in, traits_of
from leveret.broker.queues.actions.move import (
    DestinationGone,
    MoveInterrupted,
    MoveMessages,
    MoveSelection,
)
from leveret.broker.queues.actions.operator_actions import (
    CancelDelayed,
    DiscardMessages,
    LeaderBusy,
)
from leveret.broker.queues.actions.selection import SequenceSet
from leveret.jobs.context import JobContext
from leveret.jobs.index.call_index import DeletedCall
from leveret.node.operations.errors import OperationError
from leveret.node.operations.leaders import run_as_leader
from leveret.node.operations.operation import node_operation

from .deleted_calls import read_calls


class MoveResult(msgspec.Struct, frozen=True, kw_only=True):
    """The number of moved messages, and why the move ended.

    "done": the requested number was moved.
    "empty": no more messages were ready.
    "full": the destination refused further messages.
    "more": the time limit was reached.
    """

    messages: int
    end: Literal["done", "empty", "full", "more"]


class Deletion(msgspec.Struct, frozen=True):
    """The result of a deletion by a queue's leader."""

    messages: int
    calls: list[DeletedCall] = []


async def delete_chosen(
    context: JobContext, uid: int, sequences: list[int], action: CancelDelayed | DiscardMessages
) -> Deletion:
    """Run a deletion on a queue that this node leads, and return the calls that it deleted."""
    calls = await read_calls(context, uid, sequences)
    try:
        count = await run_as_leader(context, uid, action)
    except LeaderBusy:
        raise queue_busy_error() from None
    deleted = [calls[sequence] for sequence in action.chosen if sequence in calls]
    return Deletion(count, deleted)


@node_operation("node discard_messages")
async def discard_local_messages(context: JobContext, uid: int, sequences: list[int]) -> Deletion:
    """Delete messages of a queue that this node leads."""
    return await delete_chosen(context, uid, sequences, DiscardMessages(sequences))


@node_operation("node move_messages")
async def move_local_messages(
    context: JobContext,
    uid: int,
    destination: int,
    count: int,
    origin: str | None = None,
    after: int = 0,
    sequences: list[int] | None = None,
    bounds: list[int] | None = None,
) -> MoveResult:
    """Move messages of a queue that this node leads."""
    # A move within one log sends no batch that the target could refuse.
    target = context.catalog.model.queue_by_uid(destination)
    if target is not None and destination != uid and is_built_in(target):
        raise OperationError("refused", traits_of(target).describe_refusal(target))
    try:
        among = None if bounds is None else SequenceSet(bounds)
        choice = MoveSelection(sequences, origin, after, among=among)
        action = MoveMessages(destination, count, choice, random_bytes=context.random_bytes)
        moved = await run_as_leader(context, uid, action)
    except LeaderBusy:
        raise queue_busy_error() from None
    except DestinationGone:
        raise OperationError("not_found", "the destination queue was deleted") from None
    except MoveInterrupted:
        raise OperationError(
            "unavailable",
            "the queue's leader changed while the messages were being moved. The number of moved "
            f"messages is unknown, but it is at most {count}",
            remedy="look at the message counts in `leveret ctl list_queues`, then run the command"
            " again for the remaining messages",
        ) from None
    if moved.is_full:
        return MoveResult(messages=moved.messages, end="full")
    return MoveResult(messages=moved.messages, end="done" if moved.messages else "empty")


def queue_busy_error() -> OperationError:
    """Return the error for a queue that is busy with another move or cancellation."""
    return OperationError(
        "unavailable",
        "somebody else is already moving or cancelling messages of this queue",
        remedy="try again when they are done",
    )
