"""Searching inside a queue, and moving or deleting what is found."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Annotated, Any, Final

import click
import msgspec
import trio

from leveret.broker.queues.actions.criteria import Criteria, Matcher
from leveret.broker.queues.actions.peeking import PEEK_BYTES_MAX, PEEK_MAX, Peeked
from leveret.broker.queues.actions.searching import Search
from leveret.management.operations.controls import ControlError
from leveret.management.operations.operation import Option, Terminal, VirtualHost, operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.queues.actions import discard_messages_here, move_messages_here
from leveret.management.operations.queues.leaders import act_here, ask_leader, find_queue
from leveret.management.operations.queues.listing import list_queues
from leveret.management.operations.queues.messages import BODY_BYTES_MAX, MessageSeen, with_holders
from leveret.management.operations.rights import OnQueues
from leveret.node.configuration.units import SECONDS, SIZE

SUBJECT: Final = "Messages"

SEARCH_FOR_S: Final = 1.0
"""One request searches for this long; the next one continues."""
CRITERION_MAX: Final = 1_000
"""Characters of each criterion."""


class Found(msgspec.Struct, frozen=True, kw_only=True):
    """What one request found.

    messages: the first matches. changed: how many matches were moved or deleted; messages that
    consumers hold stay. after, until: unless `is_done`, pass both to the next request.
    """

    messages: list[MessageSeen]
    matched: int
    changed: int
    scanned: int
    after: int
    until: int
    is_done: bool
    is_full: bool = False
    """The search ended, because the destination takes no more messages."""


@operation(
    right=OnQueues(queue="read", destination="write"),
    http="POST /api/queues/{vhost}/{queue}/search",
)
async def search_messages(
    parts: NodeParts,
    vhost: VirtualHost,
    queue: str,
    *,
    text: Annotated[str, Option("Text in the body, the headers or the routing key.")] = "",
    header: Annotated[str, Option("A header.", metavar="NAME[=VALUE]")] = "",
    field: Annotated[str, Option("A field of a JSON body.", metavar="PATH[=VALUE]")] = "",
    older_than: Annotated[str | float, Option("For example 10min or 2h.", metavar="AGE")] = "",
    newer_than: Annotated[str | float, Option("For example 30s.", metavar="AGE")] = "",
    larger_than: Annotated[str | int, Option("Of the body, such as 100kB.", metavar="SIZE")] = "",
    smaller_than: Annotated[str | int, Option("Of the body.", metavar="SIZE")] = "",
    destination: str | None = None,
    delete: bool = False,
    count: int = 20,
    after: int = 0,
    until: int | None = None,
) -> Found:
    """Search for messages, and optionally move or delete the ones that match.

    A message must meet all criteria. Searching doesn't disturb consumers. Without QUEUE, the
    command searches all queues and streams of the virtual host.

    Examples:
      leveret ctl search_messages --text ada@example.org
      leveret ctl search_messages orders --field customer.id=17 --older-than 2h
      leveret ctl search_messages dead --header x-first-death-queue=orders --move-to orders
    """
    if max(map(len, (text, header, field))) > CRITERION_MAX:
        raise _refused(f"a search criterion can have at most {CRITERION_MAX:,} characters")
    if any(one.strip().startswith("=") for one in (header, field)):
        raise _refused(
            "the search criterion must not begin with '='. Write NAME=VALUE, or only NAME"
        )
    if not 0 <= count <= PEEK_MAX or after < 0:
        raise _refused(
            f"the parameter 'count' must be 0 to {PEEK_MAX}, and the parameter 'after' must not "
            "be negative"
        )
    if delete and destination is not None:
        raise _refused("you cannot both move and delete the messages")
    now_ms = parts.directory.now_ms()
    older_s = _quantity("older_than", older_than, SECONDS.parse)
    newer_s = _quantity("newer_than", newer_than, SECONDS.parse)
    larger = _quantity("larger_than", larger_than, SIZE.parse)
    smaller = _quantity("smaller_than", smaller_than, SIZE.parse)
    criteria = Criteria(
        text=text.strip("\ufeff \t\r\n"),
        header=header.strip(),
        field=field.strip(),
        bytes_min=0 if larger is None else int(larger) + 1,
        bytes_max=None if smaller is None else int(smaller) - 1,
        before_ms=None if older_s is None else now_ms - int(older_s * 1000),
        since_ms=None if newer_s is None else now_ms - int(newer_s * 1000),
    )
    if criteria == Criteria():
        raise _refused("a search needs at least one criterion: text, header, field, age or size")
    source = await find_queue(parts, vhost, queue)
    target = None if destination is None else await find_queue(parts, vhost, destination)
    return await ask_leader(
        parts,
        source,
        search_here,
        criteria=msgspec.to_builtins(criteria),
        destination=None if target is None else target.uid,
        delete=delete,
        count=count,
        after=after,
        until=until,
    )


@search_messages.command(
    click.Option(["--move-to"], metavar="QUEUE", help="Move all matches to this queue."),
    click.Option(["--requeue"], is_flag=True, help="Move all matches to the end of their queue."),
    click.Option(["--delete"], is_flag=True, help="Delete all matches."),
    click.Option(
        ["--count"],
        type=click.IntRange(0, PEEK_MAX),
        default=20,
        show_default=True,
        help="How many matches to show.",
    ),
    click.Argument(["queues"], nargs=-1, metavar="[QUEUE]..."),
    without=("queue",),
)
def _search_queues(
    target: Terminal,
    *,
    queues: tuple[str, ...],
    move_to: str | None,
    requeue: bool,
    count: int,
    **asked: Any,  # noqa: ANN401 - click's
) -> None:
    changes = (move_to is not None) + requeue + asked["delete"]
    if changes > 1:
        raise click.UsageError("use only one of the options --move-to, --requeue and --delete")
    if changes and not queues:
        raise click.UsageError("the argument QUEUE is missing")
    if not queues:
        listed = target.do(list_queues, vhost=asked["vhost"])
        queues = tuple(row.name for row in listed.rows if row.messages != 0)
    rows: list[dict[str, object]] = []
    totals = Counter(matched=0, scanned=0, changed=0)
    for queue in queues:
        found = None
        while found is None or not found.is_done:
            found = target.do(
                search_messages,
                queue=queue,
                destination=queue if requeue else move_to,
                count=count - len(rows),
                after=0 if found is None else found.after,
                until=None if found is None else found.until,
                **asked,
            )
            rows += ({"queue": queue, **msgspec.to_builtins(one)} for one in found.messages)
            totals.update({name: getattr(found, name) for name in totals})
        if found.is_full:
            target.warn(f'the queue "{move_to}" is full')
    if not target.as_json and rows:
        short = [row | {"payload": str(row["payload"])[:60]} for row in rows]
        target.show(
            short, ("queue", "sequence", "state", "routing_key", "payload_bytes", "payload")
        )
    text = f"{totals['matched']} of {totals['scanned']} messages match"
    if changes:
        text += f"; {totals['changed']} were {'deleted' if asked['delete'] else 'moved'}"
    target.say({**totals, "messages": rows}, text)


def _refused(text: str) -> ControlError:
    return ControlError("refused", text)


def _quantity(name: str, given: str | float, parse: Callable[[object], float]) -> float | None:
    if not str(given).strip():
        return None
    try:
        return min(parse(given), 1e15)
    except (ValueError, OverflowError) as error:
        raise _refused(f"{name}: {error}") from None


@operation(name="node search_messages")
async def search_here(
    parts: NodeParts,
    uid: int,
    criteria: Criteria,
    destination: int | None,
    count: int,
    after: int,
    until: int | None,
    *,
    delete: bool,
) -> Found:
    """Search a queue that this node leads, in turns between which the queue serves its clients."""
    queue = parts.catalog.model.queue_by_uid(uid)
    matcher = Matcher(criteria)
    shown: list[Peeked] = []
    matched = changed = scanned = 0
    is_full = False
    deadline_s = trio.current_time() + SEARCH_FOR_S
    while True:
        is_large = sum(len(one.header) + len(one.body) for one in shown) > 4 * PEEK_BYTES_MAX
        search = Search(
            matcher,
            after=after,
            until=until,
            count=0 if is_large else count - len(shown),
            body_bytes=BODY_BYTES_MAX,
            is_replicated=queue is not None and queue.shard != 0,
        )
        turn = await act_here(parts, uid, search)
        after, until, sequences = turn.last, turn.until, turn.sequences
        shown += turn.shown
        matched += len(sequences)
        scanned += turn.scanned
        if sequences and delete:
            changed += (await discard_messages_here(parts, uid, sequences)).messages
        elif sequences and destination is not None:
            moved = await move_messages_here(
                parts, uid, destination, len(sequences), sequences=sequences
            )
            changed += moved.messages
            is_full = moved.end == "full"
        if is_full or after >= until or trio.current_time() >= deadline_s:
            break
        await trio.lowlevel.checkpoint()
    return Found(
        messages=await with_holders(parts, uid, shown),
        matched=matched,
        changed=changed,
        scanned=scanned,
        after=after,
        until=until,
        is_done=is_full or after >= until,
        is_full=is_full,
    )
