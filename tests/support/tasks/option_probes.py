"""Sends a call with each option in one way, and observes in a worker what becomes of it.

The expectations are written by hand, so that they don't repeat a mistake in the product's table.
"""

import re
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import timedelta
from inspect import iscoroutinefunction
from unittest.mock import patch

import trio

from leveret.task_protocol import clock
from leveret.task_protocol.locks import KEY_HEADER
from leveret.tasks import App, signals
from leveret.tasks.exceptions import DuplicateTaskError, ImproperlyConfigured
from leveret.tasks.protocol.routing import Exchange, Queue
from leveret.tasks.sending import planner
from leveret.tasks.transport.unique_keys import KEY_TTL_HEADER
from tests.tasks.clocks import at_real_speed

DELAY_S = 40
WORK_S = 5
FIRST = "first"
LAST = "last"
EVERY = "every"
ONLY = f"{FIRST}+{LAST}"
"""The position of a task that is all of its call."""


@dataclass
class Seen:
    """What became of one task. `request` is that of its latest message."""

    request: object = None
    started_s: float | None = None
    has_finished: bool = False
    is_revoked: bool = False


@dataclass
class Cell:
    """One option in one way. A task's tag has the cell's name and its position: `<eta:last>`."""

    name: str
    options: dict
    tasks: dict = field(default_factory=lambda: defaultdict(Seen))
    notes: list = field(default_factory=list)
    refusal: Exception | None = None
    is_duplicate: bool = False
    is_tracked: bool = False
    has_result: bool = False
    run_id: str | None = None

    def tag(self, position=ONLY):
        return f"<{self.name}:{position}>"


@dataclass(frozen=True)
class Probe:
    """An option's value, the tasks of a whole that get it, and how its effect shows."""

    value: object
    shows: Callable[[Cell, Seen], bool]
    reach: str = FIRST
    also: dict = field(default_factory=dict)


def _queue(name):
    return lambda _, seen: seen.request.delivery_info["queue"] == name


def _attribute(name, value, reach=FIRST):
    return Probe(value, lambda _, seen: getattr(seen.request, name) == value, reach)


def _property(name, value, expected=None):
    expected = expected or value
    return Probe(value, lambda _, seen: seen.request.properties.get(name) == expected)


def _header(seen, name):
    return seen.request.properties["application_headers"].get(name)


def _in(seconds):
    return lambda _farm, _cell: (clock.now() + timedelta(seconds=seconds)).isoformat()


def _is_late(_, seen):
    return seen.started_s >= DELAY_S - 1


def _is_stopped(index):
    # The tasks of a map run in a thread, for which the virtual clock doesn't wait.
    return lambda _, seen: (
        seen.request.timelimit[index] == 2
        and (seen.request.task.startswith("celery.") or not seen.has_finished)
    )


def _callback(farm, cell):
    return farm.note.si(cell.name)


class _ToGpu:
    def route(self, options, *_):
        return {**options, "queue": "gpu"}


PROBES = {
    "queue": Probe("gpu", _queue("gpu")),
    "exchange": Probe("videos", _queue("videos")),
    "routing_key": Probe("image.png", _queue("images"), also={"exchange": "media"}),
    "router": Probe(_ToGpu(), _queue("gpu")),
    "priority": _property("priority", 7),
    "countdown": Probe(DELAY_S, _is_late),
    "eta": Probe(_in(DELAY_S), _is_late),
    "expires": Probe(_in(-1), lambda _, seen: seen.is_revoked and seen.started_s is None),
    "time_limit": Probe(2, _is_stopped(0)),
    "soft_time_limit": Probe(2, _is_stopped(1)),
    "serializer": _property("content_type", "pickle", "application/x-python-serialize"),
    "compression": Probe("bzip2", lambda _, seen: bool(_header(seen, "compression"))),
    "delivery_mode": _property("delivery_mode", "transient", 1),
    "headers": Probe({"hare": 1}, lambda _, seen: seen.request.headers.get("hare") == 1),
    "labels": _attribute("labels", {"hare": "bob"}, EVERY),
    "shadow": _attribute("shadow", "other"),
    "argsrepr": _attribute("argsrepr", "hidden"),
    "kwargsrepr": _attribute("kwargsrepr", "hidden"),
    "origin": _attribute("origin", "elsewhere"),
    "retries": _attribute("retries", 2),
    "app_id": _property("app_id", "shop"),
    "message_id": _property("message_id", "letter"),
    "timestamp": Probe(1_000, lambda _, seen: "timestamp" in seen.request.properties),
    "type": _property("type", "order"),
    "user_id": _property("user_id", "guest"),
    "task_id": Probe("own", lambda _, seen: "own" in {seen.request.id, seen.request.group}, LAST),
    "ignore_result": Probe(True, lambda cell, _: not cell.has_result, EVERY),
    "track_called": Probe(True, lambda cell, _: cell.is_tracked, EVERY),
    "link": Probe(_callback, lambda cell, _: bool(cell.notes), EVERY),
    "link_error": Probe(_callback, lambda cell, _: bool(cell.notes), EVERY),
    "unique_key": Probe("a", lambda _, seen: bool(_header(seen, KEY_HEADER))),
    "unique_for": Probe(
        777, lambda _, seen: _header(seen, KEY_TTL_HEADER) == 777_000, also={"unique_key": "b"}
    ),
    "raise_on_duplicate": Probe(
        True, lambda cell, _: cell.is_duplicate, also={"unique_key": "c", "countdown": 20}
    ),
}
ALWAYS_REFUSED = {
    "confirm_timeout": {"confirm_timeout": 5},
    "correlation_id": {"correlation_id": "other"},
    "declare": {"declare": ["gpu"]},
    "expiration": {"expiration": 5},
    "immediate": {"immediate": True},
    "mandatory": {"mandatory": False},
    "result_cls": {"result_cls": "shop.Result"},
    "retry": {"retry": False},
    "retry_policy": {"retry_policy": {"max_retries": 1}},
    "timeout": {"timeout": 5},
    "skip_if_open": {"skip_if_open": True},  # except in a schedule
    "countdwn": {"countdwn": 5},
    "run_at": {"run_at": 5},
    "lone routing_key": {"routing_key": "gpu"},
    "eta with countdown": {"eta": "2000-01-01T00:00Z", "countdown": 1},
    "lone unique_for": {"unique_for": 5},
}
CONTROL = "control"
"""The cell without an option, in which no effect may show."""
_ENDS_THE_CALL = {"expires", "time_limit", "soft_time_limit", "link_error"}
_IS_INHERITED = {"countdown", "eta"}  # a later task is late, too


@dataclass(frozen=True)
class Way:
    """A way of sending. `send` gets the farm and a cell, and may be async.

    refused: the options that it refuses. All others must apply.
    absent: the options that can't be written in this way, or that mean something else in it.
    """

    send: Callable
    positions: tuple = (ONLY,)
    refused: frozenset = frozenset()
    absent: frozenset = frozenset()
    prepare: Callable | None = None
    """Called with the farm and each cell before the worker starts."""
    shows: dict = field(default_factory=dict)
    """Other checks than those of `PROBES`, by option."""


class Farm:
    """An app whose tasks record what happens to them."""

    def __init__(self, app=None):
        self.app = app or App("farm", backend="rpc://", set_as_current=False)
        self.app.conf.update(
            accept_content=["json", "pickle"],
            task_async_library="trio",
            task_default_queue="celery",
            task_queues=[
                Queue("celery"),
                Queue("gpu"),
                Queue("videos", Exchange("videos", "fanout")),
                Queue("images", Exchange("media", "topic"), "image.*"),
            ],
        )
        self.cells = {}
        self.actions = {}
        """What the task `act` does, by its argument. It gets the task."""
        self.zero = clock.now()
        self.probe = self.define("probe")

        @self.app.task(name="other")
        async def other(*_):
            pass

        @self.app.task(name="note")
        async def note(name):
            self.cells[name].notes.append(name)

        @self.app.task(name="act", bind=True)
        async def act(task, tag):
            action = self.actions.pop(tag, None)
            return await self.work(tag) if action is None else action(task)

        self.other = other
        self.note = note
        self.act = act

    def define(self, name, **options):
        async def probe(*args):
            await self.work(args[-1])

        return self.app.task(name=name, **options)(probe)

    def find(self, value):
        """Return the cell and the record of the task whose tag is in a value."""
        match = re.search(r"<([\w ]+):([\w+]+)>", repr(value))
        if match is None:
            return None, Seen()
        cell = self.cells[match[1]]
        return cell, cell.tasks[match[2]]

    def begin(self, tag):
        cell, seen = self.find(tag)
        if seen.started_s is None:
            seen.started_s = (clock.now() - self.zero).total_seconds()
        if cell.name == "link_error":
            raise LookupError("it fails on purpose")
        return cell, seen

    async def work(self, tag):
        cell, seen = self.begin(tag)
        if cell.name.endswith("time_limit") and not (
            seen.request is None or seen.request.task.startswith("celery.")
        ):
            await trio.sleep(WORK_S)
        seen.has_finished = True

    def _on_received(self, request, **_):
        self.find([request.args, request.kwargs])[1].request = request

    def _on_revoked(self, request, **_):
        seen = self.find([request.args, request.kwargs])[1]
        seen.request = request
        seen.is_revoked = True

    def watch(self):
        """Return a block in which the messages are recorded."""
        stack = ExitStack()
        for signal, handler in (
            (signals.task_received, self._on_received),
            (signals.task_revoked, self._on_revoked),
        ):
            signal.connect(handler)
            stack.callback(signal.disconnect, handler)
        build = planner.pending_state_message

        def note_pending(call, *args):
            if (cell := self.find([call.args, call.kwargs])[0]) is not None:
                cell.is_tracked = True
            return build(call, *args)

        stack.enter_context(patch.object(planner, "pending_state_message", note_pending))
        return stack

    def add_cells(self, way):
        for name in (CONTROL, *PROBES, *ALWAYS_REFUSED):
            if name not in way.absent:
                cell = self.cells[name] = Cell(name, dict(ALWAYS_REFUSED.get(name, {})))
                if probe := PROBES.get(name):
                    value = probe.value(self, cell) if callable(probe.value) else probe.value
                    cell.options = {name: value, **probe.also}

    def attempt(self, cell, send):
        """Call `send`, and record a refusal."""
        try:
            return send()
        except DuplicateTaskError:
            cell.is_duplicate = True
        except (TypeError, ImproperlyConfigured) as error:
            cell.refusal = error
        return None


async def observe(way, farm, start_worker, virtual_clock, **worker_options):
    """Send all cells of a way, and return what is wrong with each that fails."""
    farm.add_cells(way)
    for cell in farm.cells.values():
        if way.prepare:
            farm.attempt(cell, lambda cell=cell: way.prepare(farm, cell))
    cells = [cell for cell in farm.cells.values() if cell.refusal is None]
    cells += [cell for cell in cells if cell.name == "raise_on_duplicate"]

    def send_all():
        for cell in cells:
            farm.attempt(cell, lambda cell=cell: way.send(farm, cell))

    async def look_for_results():
        for cell in map(farm.cells.get, farm.cells.keys() & {CONTROL, "ignore_result"}):
            requests = (cell.tasks[position].request for position in way.positions)
            ids = [request.id for request in requests if request]
            for id_ in ids:
                with trio.move_on_after(1):
                    await farm.app.AsyncResult(id_)
                    cell.has_result = True

    with farm.watch():
        async with start_worker(farm.app, concurrency=100, **worker_options):
            farm.zero = clock.now()
            for cell in cells:
                if cell.name == "eta":
                    cell.options["eta"] = _in(DELAY_S)(farm, cell)
            if iscoroutinefunction(way.send):
                for cell in cells:
                    try:
                        await way.send(farm, cell)
                    except DuplicateTaskError:
                        cell.is_duplicate = True
                    except (TypeError, ImproperlyConfigured) as error:
                        cell.refusal = error
            else:
                await _in_thread(send_all, virtual_clock)
            await trio.sleep(DELAY_S + 4 * WORK_S)
            await look_for_results()
    return problems(way, farm)


async def _in_thread(function, virtual_clock):
    """Run blocking code. The clock almost stands still, however busy the machine is."""
    with at_real_speed(virtual_clock):
        virtual_clock.rate = 0.25
        await trio.to_thread.run_sync(function)


def problems(way, farm):
    found = {name: _problem(way, cell) for name, cell in farm.cells.items()}
    return {name: problem for name, problem in found.items() if problem}


def _problem(way, cell):
    has_run = any(seen.started_s is not None for seen in cell.tasks.values())
    if cell.name in ALWAYS_REFUSED or cell.name in way.refused:
        if cell.refusal is None or has_run:
            return "isn't refused"
        is_named = any(name in str(cell.refusal) for name in (*cell.options, "link", "serializ"))
        return None if is_named else f"its error doesn't name it: {cell.refusal}"
    if cell.refusal is not None:
        return f"is refused: {cell.refusal}"
    if cell.name == CONTROL:
        if not all(cell.tasks[position].has_finished for position in way.positions):
            return "doesn't run"
        seen = cell.tasks[way.positions[0]]
        names = PROBES.keys() - way.absent - way.refused
        return [name for name in names if _shows(way, name, cell, seen)]
    reach = PROBES[cell.name].reach
    for position in way.positions:
        if cell.name in _ENDS_THE_CALL and FIRST not in position:
            continue
        is_expected = reach == EVERY or reach in position
        is_shown = _shows(way, cell.name, cell, cell.tasks[position])
        if is_expected and not is_shown:
            return f"has no effect on the {position} task"
        if is_shown and not is_expected and cell.name not in {*_IS_INHERITED, "task_id"}:
            return f"has an effect on the {position} task"
    return None


def _shows(way, name, cell, seen):
    if name in way.shows:
        return way.shows[name](cell, seen)
    if seen.request is None:
        return False
    if seen.started_s is None and name not in {"expires", "time_limit", "soft_time_limit"}:
        return False
    return PROBES[name].shows(cell, seen)
