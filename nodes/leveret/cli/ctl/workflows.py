"""`leveret ctl show_run`: the timeline of a run."""

from __future__ import annotations

from datetime import UTC, datetime

import click

from leveret.cli.ctl.target import VHOST, Target, asks, print_json
from leveret.cli.say import say
from leveret.histories.timeline import Event
from leveret.management.click_commands import help_of
from leveret.management.operations.workflows.runs import EVENTS_MAX, RunSeen, show_run
from leveret.node.visible import visible

CELL_MAX = 60
"""Characters of a value in the table; JSON has more."""


@click.command("show_run", help=help_of(show_run.help))
@VHOST
@click.option(
    "--count",
    type=click.IntRange(1),
    default=EVENTS_MAX,
    show_default=True,
    help="How many of the latest events to show.",
)
@click.argument("workflow")
@click.argument("run")
@asks
def _show_run(*, target: Target, vhost: str, workflow: str, run: str, count: int) -> None:
    seen = target.do(show_run, vhost=vhost, workflow=workflow, run=run, count=count)
    if target.as_json:
        print_json(seen)
        return
    target.show([_row(event) for event in seen.events], ("time", "step", "event", "state", "value"))
    for line in "\n".join(_summary(seen)).splitlines() if target.is_for_people else ():
        say(visible(line))


def _row(event: Event) -> dict[str, str]:
    value = event.error or event.value
    return {
        "time": _time(event.at_ms),
        "step": event.step,
        "event": event.title,
        "state": event.state,
        "value": value if len(value) <= CELL_MAX else f"{value[: CELL_MAX - 1]}…",
    }


def _summary(seen: RunSeen) -> list[str]:
    lines = [f"{seen.state}: {seen.reason}" if seen.reason else seen.state]
    if seen.earlier:
        lines.append(f"{seen.earlier} earlier events are not shown; see --count.")
    for event in seen.waits_for:
        until = f" until {_time(event.due_ms)}" if event.due_ms else ""
        lines.append(f"Waiting in step {event.step}: {event.title}{until}")
    if seen.workers == 0 and seen.state in {"RUNNING", "PAUSED"}:
        lines.append(
            "No worker is available for this workflow. To continue the run, start a worker that "
            "imports the workflow."
        )
    failed = [event for event in seen.events if event.stack]
    if seen.state != "SUCCESS" and failed:
        # A step's stack shows the cause; the run's own shows only where the step was called.
        lines.append(next((one for one in reversed(failed) if one.step), failed[-1]).stack)
    return lines


def _time(ms: int) -> str:
    try:
        return f"{datetime.fromtimestamp(ms / 1000, UTC):%Y-%m-%d %H:%M:%S}Z"
    except (ValueError, OverflowError, OSError):
        return str(ms)
