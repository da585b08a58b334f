"""`leveret ctl`: finding out where a message went."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Any, Final

import click
import msgspec

from leveret.cli.ctl.target import VHOST, Target, asks
from leveret.node.doors.cli import help_of
from leveret.node.operations.routes import MissSeen, Route, explain_route
from leveret.node.operations.tracing.timeline import Timeline, trace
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
    target.warn_of(timeline.silent, "the timeline uses the copies that other nodes have")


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


def _time(at_ms: int) -> str:
    return (
        datetime.fromtimestamp(at_ms / 1000, UTC).astimezone().isoformat(" ", "milliseconds")[:23]
    )
