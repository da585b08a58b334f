"""`leveret ctl`: finding out where a message went."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Any, Final

import click
import msgspec

from leveret.broker.queues.actions.peeking import PEEK_MAX
from leveret.cli.ctl.target import VHOST, Target, asks
from leveret.cli.say import say
from leveret.management.click_commands import help_of
from leveret.management.operations.entities import list_queues
from leveret.management.operations.routes import MissSeen, Route, explain_route
from leveret.management.operations.tracing.diagnosis import diagnose_queue
from leveret.management.operations.tracing.search import search_messages
from leveret.management.operations.tracing.timeline import Timeline, trace
from leveret.node.visible import visible

SUBJECT: Final = "Messages"


def _print(target: Target, reply: object, lines: Iterable[str]) -> None:
    """Print a reply as JSON, or as these lines."""
    if target.as_json:
        target.say(reply, "")
    else:
        for line in lines:
            click.echo(visible(line))


@click.command("trace", help=help_of(trace.help))
@click.option("-p", "--vhost", metavar="VHOST", help="Look only in this virtual host.")
@click.argument("value")
@asks
def _trace(*, target: Target, value: str, vhost: str | None) -> None:
    timeline = target.do(trace, value=value, vhost=vhost)
    _print(target, timeline, _timeline(timeline, value))
    target.warn_of(timeline.silent, "the timeline shows only what the other nodes have recorded")


def _timeline(timeline: Timeline, value: str) -> Iterator[str]:
    if timeline.is_cut:
        yield "Older steps may be missing, because the search was cut short."
    for step in timeline.steps:
        child = f"  [{step.id}] " if step.is_child else ""
        by = ", ".join(filter(None, (step.user, step.client, step.node)))
        yield f"{_time(step.at_ms)}  {child}{step.text} ({by})"
    if timeline.steps:
        yield timeline.summary
        return
    yield f'Nothing is recorded about "{value}". Tasks and dead letters are always recorded.'
    if timeline.forgotten_ms:
        yield f"Events before {_time(timeline.forgotten_ms)} were dropped to make room."
    yield "To trace other messages: leveret ctl set_operator_policy trace QUEUE '{\"trace\": 100}'"


@click.command("explain_route", help=help_of(explain_route.help))
@VHOST
@click.option("--headers", default="{}", metavar="JSON", help="The message's headers.")
@click.option("--queue", default="", metavar="QUEUE", help="The queue in which you expect it.")
@click.argument("exchange")
@click.argument("routing_key", default="")
@asks
def _explain_route(*, target: Target, headers: str, **message: Any) -> None:  # noqa: ANN401 - click's
    try:
        table = msgspec.json.decode(headers, type=dict[str, Any])
    except msgspec.DecodeError as error:
        raise click.UsageError(f"--headers must be a JSON object: {error}") from None
    route = target.do(explain_route, headers=table, **message)
    _print(target, route, _route(route))


def _route(route: Route) -> Iterator[str]:
    for way in (*route.ways, *route.misses):
        line = f'"{way.source}" -> {way.destination_type} "{way.destination}"'
        if isinstance(way, MissSeen):
            yield f"no   {line}: {way.reason}"
        elif way.by == "binding":
            arguments = f" {msgspec.json.encode(way.arguments).decode()}" if way.arguments else ""
            yield f'yes  {line}: the binding "{way.routing_key}"{arguments}'
        else:
            yield f"yes  {line}: {'its name' if way.by == 'name' else 'the alternate exchange'}"
    yield route.verdict


@click.command("search_messages", help=help_of(search_messages.help))
@VHOST
@click.option("--text", default="", help="Text in the body, the headers or the routing key.")
@click.option("--header", default="", metavar="NAME[=VALUE]", help="A header.")
@click.option("--field", default="", metavar="PATH[=VALUE]", help="A field of a JSON body.")
@click.option("--older-than", default="", metavar="AGE", help="For example 10min or 2h.")
@click.option("--newer-than", default="", metavar="AGE", help="For example 30s.")
@click.option("--larger-than", default="", metavar="SIZE", help="Of the body, such as 100kB.")
@click.option("--smaller-than", default="", metavar="SIZE", help="Of the body.")
@click.option("--move-to", metavar="QUEUE", help="Move all matches to this queue.")
@click.option("--requeue", is_flag=True, help="Move all matches to the end of their queue.")
@click.option("--delete", is_flag=True, help="Delete all matches.")
@click.option(
    "--count",
    type=click.IntRange(0, PEEK_MAX),
    default=20,
    show_default=True,
    help="How many matches to show.",
)
@click.argument("queues", nargs=-1, metavar="[QUEUE]...")
@asks
def _search_messages(
    *,
    target: Target,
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
            say(f'leveret: the queue "{move_to}" is full', err=True)
    if not target.as_json and rows:
        short = [row | {"payload": str(row["payload"])[:60]} for row in rows]
        target.show(
            short, ("queue", "sequence", "state", "routing_key", "payload_bytes", "payload")
        )
    text = f"{totals['matched']} of {totals['scanned']} messages match"
    if changes:
        text += f"; {totals['changed']} were {'deleted' if asked['delete'] else 'moved'}"
    target.say({**totals, "messages": rows}, text)


@click.command("diagnose_queue", help=help_of(diagnose_queue.help))
@VHOST
@click.argument("queue")
@asks
def _diagnose_queue(*, target: Target, vhost: str, queue: str) -> None:
    found = target.do(diagnose_queue, vhost=vhost, queue=queue)
    _print(target, found, [*(f"{one.text} {one.remedy}" for one in found.causes), found.summary])


def _time(at_ms: int) -> str:
    return (
        datetime.fromtimestamp(at_ms / 1000, UTC).astimezone().isoformat(" ", "milliseconds")[:23]
    )
