"""What an operator has a queue's leader do: pause it, move, delete and cancel messages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, Literal

import click
import msgspec
import trio

from leveret.broker.queues.actions.moving import (
    MOVE_MAX,
    Choice,
    DestinationGone,
    Interrupted,
    Move,
    Origins,
)
from leveret.broker.queues.actions.operating import CANCEL_MAX, Busy, CancelDelayed, Discard, Pause
from leveret.management.operations.controls import ControlError
from leveret.management.operations.http_call import Call, bad_request
from leveret.management.operations.numbers import is_whole_number
from leveret.management.operations.operation import Terminal, VirtualHost, operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.rights import OnQueues, check_tag
from leveret.node.definitions.plain_tables import plain_arguments

from .leaders import act_here, ask_leader, find_queue

SUBJECT: Final = "Messages"
MOVE_FOR_S: Final = 4.0
"""One request moves messages for so long; the next one goes on."""
MOVE_AT_ONCE: Final = 1_000_000
"""Messages that are asked for in one request."""


class PauseDone(msgspec.Struct, frozen=True, kw_only=True):
    """Whether the queue is paused now, and whether it was not before."""

    is_paused: bool
    is_changed: bool


class Cancelled(msgspec.Struct, frozen=True, kw_only=True):
    """How many messages are gone."""

    messages: int


class OriginsSeen(msgspec.Struct, frozen=True, kw_only=True):
    """The queues where messages died, of the next 1,000.

    last: where to go on behind; None if there are no more.
    """

    queues: list[str]
    last: int | None


class Moved(msgspec.Struct, frozen=True, kw_only=True):
    """How many messages went, and why no more.

    done: as many as were asked for; empty: no others were ready; full: the destination took no
    more; more: there was no more time.
    """

    messages: int
    end: Literal["done", "empty", "full", "more"]


def _said(state: str, done: PauseDone, arguments: Mapping[str, object]) -> str:
    already = "" if done.is_changed else " already"
    return f'queue "{arguments["queue"]}" is{already} {state}'


@operation(right=OnQueues(queue="configure"), said=partial(_said, "paused"))
async def pause_queue(parts: NodeParts, vhost: VirtualHost, queue: str) -> PauseDone:
    """Stop delivering messages from QUEUE.

    The queue still accepts messages, and consumers can acknowledge what they have. It stays
    paused after a restart, until you call resume_queue.

    Examples:
      leveret ctl pause_queue -p shop orders
    """
    found = await find_queue(parts, vhost, queue)
    return await ask_leader(parts, found, pause_queue_here, is_paused=True)


@operation(right=OnQueues(queue="configure"), said=partial(_said, "running"))
async def resume_queue(parts: NodeParts, vhost: VirtualHost, queue: str) -> PauseDone:
    """Resume the deliveries of a paused QUEUE.

    Examples:
      leveret ctl resume_queue -p shop orders
    """
    found = await find_queue(parts, vhost, queue)
    return await ask_leader(parts, found, pause_queue_here, is_paused=False)


@pause_queue.route("POST /api/queues/{vhost}/{queue}/actions")
async def act_on_queue(call: Call, vhost: str, queue: str, action: str) -> None:
    """Stop (`pause`) or start (`resume`) the deliveries of a queue."""
    if action not in {"pause", "resume"}:
        # RabbitMQ had `sync` for mirrored queues, for administrators, and knows it no more.
        check_tag(call.asker, "administrator")
        raise bad_request(["unknown", action])
    await call.ask(pause_queue if action == "pause" else resume_queue, vhost=vhost, queue=queue)


@operation(name="node pause_queue")
async def pause_queue_here(parts: NodeParts, uid: int, *, is_paused: bool) -> PauseDone:
    """Pause a queue that this node leads, or let it go on."""
    is_changed = await act_here(parts, uid, Pause(is_paused=is_paused))
    return PauseDone(is_paused=is_paused, is_changed=is_changed)


@operation(right=OnQueues(queue="read"))
async def cancel_delayed(
    parts: NodeParts, vhost: VirtualHost, queue: str, sequence: int | None = None
) -> Cancelled:
    """Delete delayed messages of QUEUE before they are due.

    Give the SEQUENCE from list_delayed, or --all. The messages are neither delivered nor dead-
    lettered.

    Examples:
      leveret ctl cancel_delayed reminders 17
      leveret ctl cancel_delayed -p shop reminders --all
    """
    found = await find_queue(parts, vhost, queue)
    total = 0
    while True:
        done = await ask_leader(parts, found, cancel_delayed_here, sequence=sequence)
        total += done.messages
        if done.messages < CANCEL_MAX:
            break
    if sequence is not None and total == 0:
        raise ControlError(
            "not_found",
            f'queue "{found.name}" has no delayed message with the number {sequence}. The message '
            "may already have been delivered or deleted",
            remedy="see `leveret ctl list_delayed`",
        )
    return Cancelled(messages=total)


@cancel_delayed.route("DELETE /api/queues/{vhost}/{queue}/delayed/{sequence}")
async def delete_delayed(call: Call, vhost: str, queue: str, sequence: str) -> None:
    """Delete a delayed message before it is due."""
    if not is_whole_number(sequence):
        raise bad_request(
            f"the sequence number of a message must be a whole number, not {sequence!r}"
        )
    await call.ask(cancel_delayed, vhost=vhost, queue=queue, sequence=int(sequence))


@cancel_delayed.command(
    click.Option(["--all", "is_all"], is_flag=True, help="Delete all delayed messages."),
    click.Argument(["sequence"], type=click.IntRange(1), required=False),
)
def _cancel_delayed_command(
    target: Terminal, vhost: str, queue: str, sequence: int | None, *, is_all: bool
) -> None:
    if is_all == (sequence is not None):
        raise click.UsageError("give either the SEQUENCE number of one message, or --all")
    reply = target.do(cancel_delayed, vhost=vhost, queue=queue, sequence=sequence)
    target.say(reply, f'{reply.messages} delayed messages of queue "{queue}" were deleted')


@operation(name="node cancel_delayed")
async def cancel_delayed_here(parts: NodeParts, uid: int, sequence: int | None) -> Cancelled:
    """Delete delayed messages of a queue that this node leads."""
    try:
        count = await act_here(parts, uid, CancelDelayed(sequence))
    except Busy:
        raise busy() from None
    return Cancelled(messages=count)


@operation(right=OnQueues(queue="read"), http="POST /api/queues/{vhost}/{queue}/discard")
async def discard_messages(
    parts: NodeParts, vhost: str, queue: str, sequences: list[int]
) -> Cancelled:
    """Delete messages by their sequence numbers. To find these numbers, use `peek`."""
    _check_count(sequences)
    found = await find_queue(parts, vhost, queue)
    return await ask_leader(parts, found, discard_messages_here, sequences=sequences)


@operation(name="node discard_messages")
async def discard_messages_here(parts: NodeParts, uid: int, sequences: list[int]) -> Cancelled:
    """Delete messages of a queue that this node leads."""
    try:
        return Cancelled(messages=await act_here(parts, uid, Discard(sequences)))
    except Busy:
        raise busy() from None


def _check_count(sequences: Sequence[int]) -> None:
    if len(sequences) > MOVE_MAX:
        raise ControlError(
            "refused",
            f"you can select at most {MOVE_MAX:,} messages at a time, not {len(sequences):,}",
        )


@operation(right=OnQueues(queue="read"), http="GET /api/queues/{vhost}/{queue}/origins")
async def list_origins(parts: NodeParts, vhost: str, queue: str, after: int = 0) -> OriginsSeen:
    """Show which queues the dead letters came from.
    One call examines at most 1,000 messages. The response has a field named `last`. To examine the
    next messages, pass its value as `after` in another call.
    """  # noqa: D205 - the reference shows only the first paragraph
    found = await find_queue(parts, vhost, queue)
    return await ask_leader(parts, found, list_origins_here, after=after)


@operation(name="node list_origins")
async def list_origins_here(parts: NodeParts, uid: int, after: int) -> OriginsSeen:
    """Return the same of a queue that this node leads."""
    found = await act_here(parts, uid, Origins(after))
    return OriginsSeen(queues=found.origins, last=found.last)


@operation(right=OnQueues(source="read", destination="write"))
async def move_messages(
    parts: NodeParts,
    vhost: VirtualHost,
    source: str,
    destination: str,
    count: int,
    origin: str | None = None,
    after: int = 0,
    sequences: list[int] | None = None,
) -> Moved:
    """Move ready messages from the queue SOURCE to DESTINATION.

    They keep their order and their properties, and none is lost or duplicated. Their time to
    live starts again. The command ends when SOURCE is empty or DESTINATION is full.

    Examples:
      leveret ctl move_messages dead-orders orders
      leveret ctl move_messages -p shop orders parked --count 100
    """
    origin_queue = await find_queue(parts, vhost, source)
    target = await find_queue(parts, vhost, destination)
    if sequences is not None:
        _check_count(sequences)
    elif origin_queue.uid == target.uid:
        raise ControlError("refused", "source and destination are the same queue")
    for queue in (origin_queue, target):
        if plain_arguments(queue.arguments).get("x-queue-type") == "stream":
            raise ControlError(
                "refused",
                f'queue "{queue.name}" is a stream. Messages cannot be moved from or to a stream',
                remedy="read the messages with a consumer, and publish them again",
            )
    # Nodes of an earlier release know nothing of a choice.
    only: dict[str, object] = {}
    if sequences is not None:
        only = {"sequences": sequences}
    elif origin is not None:
        only = {"origin": origin, "after": after}
    total = 0
    deadline_s = trio.current_time() + MOVE_FOR_S
    while total < count:
        if trio.current_time() >= deadline_s:
            return Moved(messages=total, end="more")
        try:
            told = await ask_leader(
                parts,
                origin_queue,
                move_messages_here,
                destination=target.uid,
                count=min(count - total, MOVE_MAX),
                **only,
            )
        except ControlError as error:
            if total == 0:
                raise
            raise ControlError(
                error.kind,
                f"{total} messages were moved, then an error occurred: {error.text}",
                remedy=error.remedy,
            ) from None
        total += told.messages
        if told.end != "done":
            return Moved(messages=total, end=told.end)
    return Moved(messages=total, end="done")


@move_messages.route("POST /api/queues/{vhost}/{queue}/move")
async def move(
    call: Call,
    vhost: str,
    queue: str,
    destination: str,
    count: int | None = None,
    origin: str | None = None,
    after: int = 0,
    sequences: list[int] | None = None,
) -> Moved:
    """Move messages to another queue, keeping their order.

    The fields are [explained below](#move-messages).
    """
    if count is None:
        if sequences is None:
            raise bad_request(
                "the field 'count' is missing; set it to the maximum number of messages to move"
            )
        count = len(sequences)
    return await call.ask(
        move_messages,
        vhost=vhost,
        source=queue,
        destination=destination,
        count=count,
        origin=origin,
        after=after,
        sequences=sequences,
    )


@move_messages.command(
    click.Option(["--count"], type=click.IntRange(1), metavar="N", help="Move at most N messages.")
)
def _move_in_batches(
    target: Terminal, vhost: str, source: str, destination: str, count: int | None
) -> None:
    total = 0
    while True:
        left = MOVE_AT_ONCE if count is None else min(count - total, MOVE_AT_ONCE)
        moved = target.do(
            move_messages, vhost=vhost, source=source, destination=destination, count=left
        )
        total += moved.messages
        if moved.end in {"empty", "full"} or total == count:
            break
    end = f'; queue "{destination}" is full' if moved.end == "full" else ""
    text = f'{total} messages were moved from queue "{source}" to "{destination}"{end}'
    target.say(Moved(messages=total, end=moved.end), text)


@operation(name="node move_messages")
async def move_messages_here(
    parts: NodeParts,
    uid: int,
    destination: int,
    count: int,
    origin: str | None = None,
    after: int = 0,
    sequences: list[int] | None = None,
) -> Moved:
    """Move messages of a queue that this node leads."""
    try:
        choice = Choice(sequences, origin, after)
        action = Move(destination, count, choice)
        moved = await act_here(parts, uid, action)
    except Busy:
        raise busy() from None
    except DestinationGone:
        raise ControlError("not_found", "the destination queue was deleted") from None
    except Interrupted:
        raise ControlError(
            "unavailable",
            "the queue's leader changed while the messages were being moved. The number of moved "
            f"messages is unknown, but it is at most {count}",
            remedy="look at the message counts in `leveret ctl list_queues`, then run the command"
            " again for the remaining messages",
        ) from None
    if moved.is_full:
        return Moved(messages=moved.messages, end="full")
    return Moved(messages=moved.messages, end="done" if moved.messages else "empty")


def busy() -> ControlError:
    """Return the error about a queue with which something else is done."""
    return ControlError(
        "unavailable",
        "somebody else is already moving or cancelling messages of this queue",
        remedy="try again when they are done",
    )
