"""`leveret events`: workers and their tasks as they go, as a live view or as lines."""

from __future__ import annotations

import json
import os
import sys
from contextlib import aclosing, suppress
from datetime import datetime
from typing import Any, Final

import click
import trio
from rich.console import Console, ConsoleOptions, Group, RenderResult
from rich.live import Live
from rich.table import Table
from rich.text import Text

from leveret.cli.figures import short_count
from leveret.cli.local.terminal import pressed_keys
from leveret.cli.tasks.app import in_words, log_to, of_the_project, with_app
from leveret.cli.tasks.daemon import daemon_options, held_by, start_daemon
from leveret.client import connect
from leveret.node.visible import visible
from leveret.tasks import App, states
from leveret.tasks.configuration import named
from leveret.tasks.events import QUEUE, State, Task, events_in, is_number, queue_name
from leveret.tasks.events.snapshot import evcam

REFRESH_S: Final = 0.25
_COLORS: Final = {
    states.SUCCESS: "green",
    states.FAILURE: "red",
    states.RETRY: "yellow",
    states.REVOKED: "magenta",
    states.REJECTED: "magenta",
    states.RECEIVED: "dim",
    states.PENDING: "dim",
}
_RESTING: Final = {states.PENDING, states.RECEIVED, states.REJECTED} | states.READY_STATES
"""States of tasks that do not run."""
WIDE: Final = 120
"""Columns of a terminal from which there is room for ids."""
_BAR: Final = 12
"""Characters of a bar of progress."""


@click.command()
@with_app
@click.option("-d", "--dump", is_flag=True, help="Print each event as a line.")
@click.option("-j", "--json", "as_json", is_flag=True, help="Print each event as a line of JSON.")
@click.option(
    "-c", "--camera", metavar="CLASS", help="Pass the state to this camera class regularly."
)
@click.option(
    *("-F", "--frequency", "--freq"),
    default=1.0,
    metavar="S",
    help="With --camera: seconds between two calls [1].",
)
@click.option("-r", "--maxrate", hidden=True)  # this and the rest are Celery's
@click.option("-l", "--loglevel", hidden=True)
@click.option(
    "-E", "--enable", is_flag=True, help="First make the workers send events about their tasks."
)
@daemon_options
def events(
    app: App,
    camera: str | None,
    frequency: float,
    *,
    dump: bool,
    as_json: bool,
    enable: bool,
    **_: object,
) -> None:
    """Watch workers and their tasks.

    To see tasks, start the workers with -E, or use -E here. In the live view, press `f` to see only
    failures, and `q` to quit. Workers of Celery are shown, too.
    """
    pid_path, log_path = start_daemon("events")
    if log_path is not None:
        log_to("info", log_path)
    # Ctrl-C is how to end it.
    with suppress(KeyboardInterrupt), held_by(pid_path, os.getpid()), in_words():
        if enable:
            app.control.enable_events()
        if camera:
            with of_the_project():
                chosen = named(camera)
            evcam(chosen, freq=frequency, app=app)
            return
        is_live = not dump and not as_json and sys.stdout.isatty()
        watching = View(app) if is_live else Lines(as_json=as_json)
        trio.run(_watch, app, watching)


async def _watch(app: App, watching: View | Lines) -> None:
    async with (
        connect(app.broker_urls(), name="leveret events") as connection,
        connection.channel() as channel,
    ):
        exchange = app.conf.event_exchange
        await channel.declare_exchange(exchange, "topic")
        name = queue_name()
        await channel.declare_queue(name, **QUEUE)
        await channel.bind_queue(name, exchange, "#")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watching.run, nursery.cancel_scope)
            async for message in channel.consume(name, no_ack=True):
                for event in events_in(message.body):
                    watching.event(event)


class Lines:
    """Prints each event."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._state = State()

    async def run(self, scope: trio.CancelScope) -> None:
        """There is nothing to do between events."""

    def event(self, event: dict[str, Any]) -> None:
        """Print an event."""
        if self._as_json:
            click.echo(json.dumps(event))
            return
        self._state.event(event)
        click.echo(line_of(event, self._state.tasks.get(str(event.get("uuid")))))


def line_of(event: dict[str, Any], task: Task | None) -> str:
    """Return an event as a line: when, who, what, and what it says beside."""
    shown = {"type", "hostname", "timestamp", "uuid", "name", "utcoffset", "pid", "clock"}
    said = [f"{key}={value}" for key, value in event.items() if key not in shown and value]
    what = event["type"].replace("-", " ")
    if task is not None:
        what += f": {task.name or 'a task'}[{task.uuid}]"
    when = _time(event.get("timestamp"), "%Y-%m-%d %H:%M:%S.%f")
    return visible(" ".join([when, str(event.get("hostname")), what, *said]))


def _time(at: object, form: str) -> str:
    try:
        return datetime.fromtimestamp(at).astimezone().strftime(form)  # type: ignore[arg-type]
    except (TypeError, ValueError, OverflowError, OSError):  # anybody may write events
        return "?"


class View:
    """The live view: workers above, the latest tasks below, as many as the terminal has lines."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._state = State()
        self._failures_alone = False

    def event(self, event: dict[str, Any]) -> None:
        """Take an event; it is seen with the next picture."""
        self._state.event(event)

    async def run(self, scope: trio.CancelScope) -> None:
        """Draw until somebody quits."""
        with Live(
            self, console=Console(markup=False, highlight=False), screen=True, auto_refresh=False
        ) as live:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._obey, scope)
                while True:
                    live.refresh()
                    await trio.sleep(REFRESH_S)

    async def _obey(self, scope: trio.CancelScope) -> None:
        async with aclosing(pressed_keys()) as keys:
            async for key in keys:
                if key == "f":
                    self._failures_alone = not self._failures_alone
                elif key == "q":
                    scope.cancel()

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        workers = self._workers()
        height = (options.height or console.height) - workers.row_count - 6
        yield Group(
            workers, Text(), self._counts(), self._tasks(height, options.max_width), self._hint()
        )

    def _workers(self) -> Table:
        table = _table("worker", "state", "runs", "done", "load", "software")
        for worker in sorted(self._state.workers.values(), key=lambda one: one.hostname):
            state = ("online", "green") if worker.alive else ("offline", "red")
            table.add_row(
                visible(worker.hostname),
                Text(*state),
                _shown(worker.active),
                _shown(worker.processed),
                visible(" ".join(str(load) for load in worker.loadavg or ())),
                visible(f"{worker.sw_ident or ''} {worker.sw_ver or ''}"),
            )
        return table

    def _counts(self) -> Text:
        counts = self._state.counts
        told = [
            f"{short_count(counts[f'task-{what}'])} {what}"
            for what in ("received", "succeeded", "failed", "retried", "revoked")
        ]
        return Text(f"{self._app.main or 'tasks'}: {', '.join(told)}", style="bold")

    def _chosen(self) -> list[Task]:
        """The tasks in the order in which they are shown: those that run, then the latest."""
        tasks = [task for _, task in self._state.tasks_by_timestamp()]
        if self._failures_alone:
            return [task for task in tasks if task.state in {states.FAILURE, states.RETRY}]
        return sorted(tasks, key=lambda task: task.state in _RESTING)

    def _tasks(self, height: int, width: int) -> Table:
        has_ids = width >= WIDE
        table = _table("time", "state", "task", *(["id"] if has_ids else []), "worker", "s", "")
        for task in self._chosen()[: max(height - 1, 0)]:
            table.add_row(
                _time(task.timestamp, "%H:%M:%S"),
                Text(visible(task.state), style=_COLORS.get(task.state, "cyan")),
                visible(task.name or "?"),
                *([visible(task.uuid)] if has_ids else []),
                visible(task.worker.hostname) if task.worker is not None else "",
                f"{task.runtime:.2f}" if task.runtime is not None else "",
                told_of(task),
            )
        return table

    def _hint(self) -> Text:
        if not self._state.tasks:
            return Text(
                "No tasks yet. To make workers send events, start this command with -E", "yellow"
            )
        return Text(f"f {'all tasks' if self._failures_alone else 'only failures'}   q quit", "dim")


def _table(*titles: str) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="bold")
    for title in titles:
        table.add_column(
            title,
            no_wrap=True,
            overflow="ellipsis",
            justify="right" if title in {"runs", "done", "s"} else "left",
        )
    return table


def _shown(count: int | None) -> str:
    return "" if count is None else short_count(count)


def told_of(task: Task) -> Text:
    """Return what is worth knowing of a task: its value, its error, or how far it is.

    Example:
        >>> told_of(Task("1", state="PROGRESS", progress={"current": 3, "total": 6})).plain
        '██████░░░░░░ 3 of 6'
    """
    if task.state == states.SUCCESS:
        return Text(visible(task.result or ""))
    if task.exception and task.state in states.EXCEPTION_STATES:
        return Text(visible(task.exception), style="red")
    if not task.progress:
        return Text(visible(f"{task.args or ''} {task.kwargs or ''}"), style="dim")
    told = dict(task.progress)
    done = told.pop("current", told.pop("done", None))
    whole = told.pop("total", told.pop("of", None))
    rest = visible(" ".join(f"{key}={value}" for key, value in told.items()))
    if not is_number(done) or not is_number(whole) or whole <= 0:
        parts = [visible(str(done))] if done is not None else []
        return Text(" ".join([*parts, rest]))
    full = round(_BAR * min(max(done / whole, 0), 1))
    return Text(f"{'█' * full}{'░' * (_BAR - full)} {done:g} of {whole:g} {rest}".rstrip())
