"""A run's history for people: what has happened, and what the run is waiting for."""

from __future__ import annotations

import json
from typing import Any, Final

import msgspec

from . import records
from .history import History
from .records import Record

TEXT_MAX: Final = 1_000
STACK_MAX: Final = 8_000
_HAVE_KEYS: Final = frozenset({"function", "task", "workflow"})
_STATES: Final = {
    records.DONE: "done",
    records.FAILED: "failed",
    records.TRIED: "retrying",
    records.CLOSED: "done",
}


class Event(msgspec.Struct, kw_only=True):
    """A step, or something that came from outside. Times are in milliseconds since 1970.

    kind: start, restart, function, task, workflow, sleep, signal (a wait for one), answer,
    received (a signal or an update), cancel, version or end.
    state: of a step: waiting, retrying, done, failed, timed out or cancelled.
    """

    kind: str
    title: str = ""
    """The kind and the name, for people."""
    name: str = ""
    step: str = ""
    state: str = ""
    at_ms: int
    ended_ms: int | None = None
    due_ms: int | None = None
    key: str = ""
    value: str = ""
    error: str = ""
    stack: str = ""

    @property
    def is_open(self) -> bool:
        """Whether the run is waiting for this step."""
        return self.state in {"waiting", "retrying"}


def timeline(history: History) -> list[Event]:
    """Return the events since the run's start or its latest restart, in their order."""
    beginning = history.beginning
    if beginning is None:
        return []
    events = [Event(kind=beginning.kind, at_ms=beginning.at_ms, value=_arguments(beginning))]
    steps: dict[str, Event] = {}
    for record in history.events:
        if record.kind == records.SIGNAL:
            value = _text(record)
            events.append(Event(kind="received", name=record.name, at_ms=record.at_ms, value=value))
        elif not record.place:
            events.append(Event(kind=record.kind, name=record.name, at_ms=record.at_ms))
        elif record.place not in steps:
            steps[record.place] = _step(record, history)
            events.append(steps[record.place])
        if record.kind in _STATES and steps[record.place].state != "done":
            _settle(steps[record.place], record)
    if history.end is not None:
        state = "done" if history.end.name == records.SUCCESS else "failed"
        events.append(Event(kind="end", state=state, at_ms=history.end.at_ms))
        _describe(events[-1], history.end)
    for event in events:
        has_kind = event.kind in {"sleep", "signal", "answer"}  # in its name
        event.title = event.name if has_kind else f"{event.kind} {event.name}".strip()
    return events


def reason_in(record: Record) -> str:
    """Return why a run is paused, or the error with which it has ended."""
    if record.kind == records.PAUSED:
        return record.body.decode(errors="replace")[:STACK_MAX]
    event = Event(kind="end", state="failed", at_ms=record.at_ms)
    _describe(event, record)
    return event.error


def _step(first: Record, history: History) -> Event:
    return Event(
        kind=first.step,
        name=first.name,
        step=first.place,
        state="waiting",
        at_ms=first.at_ms,
        due_ms=first.due_ms or None,
        key=history.key(first.place) if first.step in _HAVE_KEYS else "",
    )


def _settle(event: Event, record: Record) -> None:
    event.state = _STATES[record.kind]
    if record.kind == records.CLOSED and record.step == records.CANCEL:
        event.state = "cancelled"
    elif record.kind == records.DONE and event.kind == "signal":
        event.state = "timed out"
    event.ended_ms = None if event.is_open else record.at_ms
    event.error = event.stack = ""
    if record.body:
        _describe(event, record)


def _describe(event: Event, outcome: Record) -> None:
    """Add the value or the error of an outcome, which has the form of a task's result."""
    meta = _json(outcome)
    if not isinstance(meta, dict):
        text = _text(outcome)
        event.value, event.error = (text, "") if event.state == "done" else ("", text)
        return
    result = meta.get("result")
    if event.state == "done":
        event.value = _dumped(result)
    elif isinstance(result, dict) and isinstance(words := result.get("exc_message"), list):
        error = ", ".join(map(str, words))
        event.error = f"{result.get('exc_type')}{': ' if error else ''}{error}"[:TEXT_MAX]
    else:
        event.error = _dumped(result)
    event.stack = str(meta.get("traceback") or "")[-STACK_MAX:]


def _arguments(beginning: Record) -> str:
    match _json(beginning):
        case [list(args), dict(kwargs)]:
            named = (f"{name}={_dumped(value)}" for name, value in kwargs.items())
            return ", ".join([*map(_dumped, args), *named])[:TEXT_MAX]
    return _text(beginning)


def _text(record: Record) -> str:
    """Return the beginning of a body. A node reads only JSON, because a pickle could run code."""
    if record.content_type != "application/json":
        return f"({record.content_type})"
    return record.body[:TEXT_MAX].decode(errors="replace")


def _json(record: Record) -> Any:  # noqa: ANN401 - any JSON
    try:
        return json.loads(record.body) if record.content_type == "application/json" else None
    except (ValueError, RecursionError):
        return None  # it may be cut


def _dumped(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)[:TEXT_MAX]
