"""`leveret ctl`: looking after the messages of a queue."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Final

import click
import msgspec

from leveret.broker.queues.actions.peeking import PEEK_MAX
from leveret.cli.ctl.target import VHOST, Target, asks
from leveret.management.click_commands import help_of
from leveret.management.operations.operation import Operation
from leveret.management.operations.queues.actions import Moved, cancel_delayed, move_messages
from leveret.management.operations.queues.messages import (
    BODY_BYTES_MAX,
    MessageSeen,
    list_delayed,
    peek,
)

MOVE_AT_ONCE: Final = 1_000_000
"""Messages that are asked for in one request."""
PAYLOAD_CHARACTERS: Final = 60
"""Of a message in a table; JSON has all that was asked for."""


def which_messages(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that say which messages to show, and how much of them."""
    for option in (
        click.option(
            "--body",
            "body_bytes",
            type=click.IntRange(0, BODY_BYTES_MAX),
            default=200,
            show_default=True,
            help="How many bytes of each body to show.",
        ),
        click.option(
            "--count",
            type=click.IntRange(1, PEEK_MAX),
            default=10,
            show_default=True,
            help="How many messages to show.",
        ),
        click.option(
            "--offset",
            type=click.IntRange(0),
            default=0,
            show_default=True,
            help="How many messages to skip.",
        ),
    ):
        command = option(command)
    return command


@click.command("peek", help=help_of(peek.help))
@VHOST
@which_messages
@click.argument("queue")
@asks
def _peek(*, target: Target, **which: object) -> None:
    columns = ("position", "state", "held_by", "since", "due", "routing_key", "bytes", "payload")
    _show(target, peek, columns, **which)


@click.command("list_delayed", help=help_of(list_delayed.help))
@VHOST
@which_messages
@click.argument("queue")
@asks
def _list_delayed(*, target: Target, **which: object) -> None:
    columns = ("sequence", "due", "routing_key", "bytes", "payload")
    _show(target, list_delayed, columns, **which)


@click.command("cancel_delayed", help=help_of(cancel_delayed.help))
@VHOST
@click.option("--all", "is_all", is_flag=True, help="Delete all delayed messages.")
@click.argument("queue")
@click.argument("sequence", type=click.IntRange(1), required=False)
@asks
def _cancel_delayed(
    *, target: Target, vhost: str, is_all: bool, queue: str, sequence: int | None
) -> None:
    if is_all == (sequence is not None):
        raise click.UsageError("give either the SEQUENCE number of one message, or --all")
    reply = target.do(cancel_delayed, vhost=vhost, queue=queue, sequence=sequence)
    target.say(reply, f'{reply.messages} delayed messages of queue "{queue}" were deleted')


@click.command("move_messages", help=help_of(move_messages.help))
@VHOST
@click.option("--count", type=click.IntRange(1), metavar="N", help="Move at most N messages.")
@click.argument("source")
@click.argument("destination")
@asks
def _move_messages(
    *, target: Target, vhost: str, count: int | None, source: str, destination: str
) -> None:
    total = 0
    while True:
        left = MOVE_AT_ONCE if count is None else min(count - total, MOVE_AT_ONCE)
        moved = target.do(
            move_messages,
            vhost=vhost,
            source=source,
            destination=destination,
            count=left,
        )
        total += moved.messages
        if moved.end in {"empty", "full"} or total == count:
            break
    end = f'; queue "{destination}" is full' if moved.end == "full" else ""
    text = f'{total} messages were moved from queue "{source}" to "{destination}"{end}'
    target.say(Moved(messages=total, end=moved.end), text)


def _show(
    target: Target,
    operation: Operation[..., list[MessageSeen]],
    columns: Sequence[str],
    **which: object,
) -> None:
    """Print the messages that the node answers with; as JSON all that is known of them."""
    seen = target.do(operation, **which)
    rows = [_row(message, is_json=target.as_json) for message in seen]
    target.show(rows, MessageSeen.__struct_fields__ if target.as_json else columns)


def _row(message: MessageSeen, *, is_json: bool) -> dict[str, object]:
    """Return a message as a row: as it is for programs, shortened for people."""
    row: dict[str, object] = msgspec.to_builtins(message)
    if is_json:
        return row
    holder = message.holder
    held_by = None
    if holder is not None and holder.connection is None:
        held_by = f"node {holder.node}"
    elif holder is not None:
        held_by = f"{holder.connection}.{holder.channel} {holder.consumer_tag or '(basic.get)'}"
    row |= {
        "held_by": held_by,
        "since": None if holder is None else _time(holder.since_ms),
        "due": _time(message.due_at_ms),
        "bytes": message.payload_bytes,
        "payload": message.payload[:PAYLOAD_CHARACTERS],
    }
    return row


def _time(milliseconds: int | None) -> str | None:
    if milliseconds is None:
        return None
    moment = datetime.fromtimestamp(milliseconds / 1000, tz=UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
