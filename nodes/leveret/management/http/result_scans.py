"""Searches and counts all stored task results, for the Tasks page.

A stream may hold millions of results, so each HTTP request continues a scan for a limited time.
Once a scan has reached the end, later requests read only the new results.
"""

from __future__ import annotations

import json
import math
import re
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, NamedTuple, cast

import trio

from leveret.actors import paced
from leveret.amqp.delivery import Record
from leveret.broker.stream_keys import DELETE_HEADER
from leveret.catalog.model import Queue
from leveret.management.operations.context import NodeContext
from leveret.management.operations.direct_channel import DirectChannel
from leveret.management.operations.rows import JsonObject, pick_fields
from leveret.task_protocol import states
from leveret.task_protocol.events import State, Task, Worker
from leveret.task_protocol.histories.names import QUEUE_PREFIX
from leveret.task_protocol.result_reader import Report
from leveret.task_protocol.results import (
    NOT_A_TASK_HEADER,
    RUNTIME_HEADER,
    STATE_HEADER,
    TASK_NAME_HEADER,
    TIMESTAMP_HEADER,
    WORKER_HEADER,
    TaskMeta,
)

from .stored_results import headers_of, read_stream, summarize

TASKS_SHOWN_MAX: Final = 100
SCAN_TIME_S: Final = 1.5
"""How long one HTTP request continues one scan."""
RESULT_BYTES_MAX: Final = 1 << 16
"""Only this much of a result is decoded."""
RECENT_IDS_MAX: Final = 10_000
"""How many finished tasks a scan remembers, because a final state may be stored twice."""
TASK_NAMES_MAX: Final = 1000
"""The maximum number of task names with totals. Further names are counted as unknown."""
RESCAN_CHEAP_MAX: Final = 2000
"""A stream with up to this many results is scanned again whenever some have been removed. A longer
one is scanned again once a tenth has been removed."""
TEXT_LENGTH_MAX: Final = 1000
LONG_TEXT_LENGTH_MAX: Final = 8000
"""The length limit for a traceback (whose end is kept) and for a task's progress data."""

_EVENT_TYPES: Final = {
    states.PENDING: "sent",
    states.STARTED: "started",
    states.SUCCESS: "succeeded",
    states.FAILURE: "failed",
    states.RETRY: "retried",
    states.REVOKED: "revoked",
    states.REJECTED: "rejected",
}
"""The event type for each task state."""
_SUCCESS: Final = Report(states.SUCCESS)
_RESULT_PREFIX: Final = re.compile(
    r'\s*\{"task_id":\s*"([^"]+)",\s*"status":\s*"(\w+)"(?:,\s*"result":\s*)?'
)
"""Matches the start of a result, as Leveret's and Celery's workers write it."""
_SEARCHED_FIELDS: Final = re.compile(rb'"(?:name|args|kwargs)"')


class TaskFilter(NamedTuple):
    """The tasks that the page should list. An empty field matches all tasks.

    text: in lower case.
    """

    state: str = ""
    text: str = ""

    def matches(self, task: Task) -> bool:
        searchable = (task.uuid, task.name, task.args, task.kwargs, task.exception)
        return self.state in {"", task.state} and any(
            self.text in str(one or "").lower() for one in searchable
        )


@dataclass
class TaskTotals:
    """The stored results of one task name."""

    by_state: Counter[str] = field(default_factory=Counter)
    timed_runs: int = 0
    runtime_sum_s: float = 0.0
    runtime_max_s: float = 0.0

    def add(self, state: str, runtime_s: object) -> None:
        self.by_state[state] += 1
        if isinstance(runtime_s, float) and 0 <= runtime_s < math.inf:
            self.timed_runs += 1
            self.runtime_sum_s += runtime_s
            self.runtime_max_s = max(self.runtime_max_s, runtime_s)


class _Result(NamedTuple):
    """A task's final state, which is decoded only on demand."""

    id: str
    state: str
    name: str
    record: Record

    def contains(self, text: str) -> bool:
        if text in self.id.lower() or text in self.name.lower():
            return True
        body = self.record.body_start(RESULT_BYTES_MAX)
        if self.state == states.SUCCESS and not _SEARCHED_FIELDS.search(body):
            return False
        task = self.decode()
        return task is not None and TaskFilter(text=text).matches(task)

    def decode(self) -> Task | None:
        meta = _decode_record(self.record)
        if meta is None or meta.status != self.state:
            meta = TaskMeta(self.id, self.state)
        return add_result(State(), meta, headers_of(self.record))


class _End(NamedTuple):
    """How a finished task was counted."""

    report: Report
    name: str
    is_found: bool


class ResultScan:
    """Reads all stored results. It counts them by task name, or it finds those that match a filter.

    removed_count: how many messages the stream has lost so far, by expiry or deletion.
    """

    def __init__(self, wanted: TaskFilter, removed_count: int) -> None:
        self.totals: defaultdict[str, TaskTotals] = defaultdict(TaskTotals)
        """The totals of each task name, if there is no filter. Unknown names are empty."""
        self.found_count = 0
        """The number of finished tasks that match the filter."""
        self.latest: OrderedDict[str, Task] = OrderedDict()
        """The latest of these tasks, oldest first, if there is a filter."""
        self.is_complete = False
        self._wanted = wanted
        self._has_filter = wanted != TaskFilter()
        self._matches: deque[_Result] = deque(maxlen=TASKS_SHOWN_MAX)
        """The matches that aren't in `latest` yet. Most are replaced before anybody sees them."""
        self._removed_count = removed_count
        self._next_offset = 0
        self._ends: OrderedDict[str, _End] = OrderedDict()
        self._lock = trio.Lock()
        self._workflows: Collection[str] = ()

    def is_outdated(self, removed_count: int, stored_count: int) -> bool:
        """Return whether the scan has counted too many results that no longer exist."""
        tolerance = 0 if stored_count <= RESCAN_CHEAP_MAX else stored_count // 10
        return abs(removed_count - self._removed_count) > tolerance

    async def advance(self, context: NodeContext, channel: DirectChannel, stream: Queue) -> None:
        """Read further results, until the stream or the time ends."""
        with trio.move_on_after(SCAN_TIME_S):
            async with self._lock:
                self.is_complete = False
                self._workflows = await workflow_names(context, stream.vhost)
                await read_stream(context, channel, stream, self._next_offset, self._add)
                self.is_complete = True
        self._decode_matches()

    def end_of(self, task_id: str) -> str | None:
        """Return the final state of a recent task, if the scan is up to date and has one."""
        end = self._ends.get(task_id)
        return end.report.state if end is not None and self.is_complete else None

    def _add(self, offset: int, record: Record) -> None:
        self._next_offset = offset + 1
        if (summary := summarize(record.header)) is None:
            return
        id_, state, name, runtime_s = summary
        if name in self._workflows:
            return
        end = self._ends.get(id_)
        if not record.body_size:  # a marker or a tombstone
            if end is not None and DELETE_HEADER in headers_of(record):
                self._take_back(id_)
            return
        if not isinstance(state, str):  # a stored record, or one from Celery's rpc://
            meta = _decode_record(record)
            state = "" if meta is None else meta.status
        if end is None and state != states.RETRY and state not in states.READY_STATES:
            return
        report = _SUCCESS  # Most records are first successes, whose other headers don't matter.
        if end is not None or state != states.SUCCESS:
            report = Report.from_headers(headers_of(record))._replace(state=state)
        if end is not None:
            if not report.replaces(end.report):
                if end.name or not name or end.report.state != states.REVOKED:
                    return
                report = end.report  # It was revoked before it had a message, and so a name.
            self._take_back(id_)
        if report.is_final or report.state == states.RETRY:
            result = _Result(id_, report.state, name[:TEXT_LENGTH_MAX], record)
            self._count(result, report, runtime_s)

    def _count(self, result: _Result, report: Report, runtime_s: object) -> None:
        name = result.name
        is_found = report.is_final
        if not self._has_filter:
            if name not in self.totals and len(self.totals) >= TASK_NAMES_MAX:
                name = ""
            self.totals[name].add(result.state, runtime_s)
        elif is_found:
            has_wanted_state = self._wanted.state in {"", result.state}
            is_found = has_wanted_state and result.contains(self._wanted.text)
            if is_found:
                self._matches.append(result)
        if is_found:
            self.found_count += 1
        if report.is_final:
            self._ends[result.id] = _End(report, name, is_found)
            if len(self._ends) > RECENT_IDS_MAX:
                self._ends.popitem(last=False)

    def _decode_matches(self) -> None:
        while self._matches:
            if (task := self._matches.popleft().decode()) is not None:
                self.latest[task.uuid] = task
                if len(self.latest) > TASKS_SHOWN_MAX:
                    self.latest.popitem(last=False)

    def _take_back(self, id_: str) -> None:
        """Undo the count of a task's end."""
        end = self._ends.pop(id_)
        if end.is_found:
            self.found_count -= 1
        if self._has_filter:
            self._decode_matches()
            self.latest.pop(id_, None)
        else:
            self.totals[end.name].by_state[end.report.state] -= 1
            if not self.totals[end.name].by_state.total():
                del self.totals[end.name]


async def workflow_names(context: NodeContext, vhost: str) -> set[str]:
    """Return the names under which runs store results. Only its history has a run's state."""
    services = context.services
    return {
        queue.name.removeprefix(QUEUE_PREFIX)
        async for queue in paced(list(services.queues_without_histories.values()))
        if queue.vhost == vhost and services.system_queues.get(queue.uid) == "timers"
    }


def decode_task(id_: str, record: Record) -> Task | None:
    """Return a task as one stored state describes it."""
    headers = headers_of(record)
    meta = _decode_record(record) or TaskMeta(id_, str(headers.get(STATE_HEADER, states.PENDING)))
    return add_result(State(), meta, headers)


def task_json(task: Task, state: str) -> JsonObject:
    """Describe a task in this state, without what is left from its earlier attempts."""
    has_error = state in states.EXCEPTION_STATES
    has_worker = task.worker is not None and state != states.PENDING
    return {
        "id": task.uuid,
        "name": task.name,
        "state": state,
        "is_over": state in states.READY_STATES,
        "at_ms": int(task.timestamp * 1000) if math.isfinite(task.timestamp) else 0,
        "worker": task.worker.hostname if task.worker and has_worker else None,
        **pick_fields(task, "args", "kwargs", "retries", "eta", "progress"),
        "runtime": task.runtime if state == task.state else None,
        "result": task.result if state == states.SUCCESS else None,
        "exception": task.exception if has_error else None,
        "traceback": task.traceback if has_error else None,
    }


def _decode_record(record: Record) -> TaskMeta | None:
    return decode_result(record.body_start(RESULT_BYTES_MAX).decode(errors="replace"))


def decode_result(payload: str) -> TaskMeta | None:
    """Decode a JSON result, which may be truncated. Return None for anything else."""
    try:
        return TaskMeta.from_wire(json.loads(payload))
    except (KeyError, TypeError, ValueError, RecursionError):
        begun = _RESULT_PREFIX.match(payload)
    if begun is None:
        return None
    # The result is truncated (usually by a long traceback), but its state comes first.
    start = payload[begun.end() :][: TEXT_LENGTH_MAX - 1]
    meta = TaskMeta(begun[1], begun[2], result=f"{start}…")
    with suppress(ValueError, RecursionError):
        meta.result, _ = json.JSONDecoder().raw_decode(payload, begun.end())
    return meta


def add_result(state: State, meta: TaskMeta, headers: Mapping[str, object]) -> Task | None:
    """Record a stored result as if it were a task event, and return the task."""
    if NOT_A_TASK_HEADER in headers:
        return None
    event = truncate_event(dict(_result_to_event(meta, headers)))
    state.event(event, is_fresh=False)
    task = state.tasks.get(meta.task_id)
    if task is not None and task.worker is None and event.get("hostname"):
        task.worker = Worker(str(event["hostname"]), is_online=False)  # it has gone offline since
    return task


def _result_to_event(meta: TaskMeta, headers: Mapping[str, object]) -> Iterator[tuple[str, object]]:
    """Yield the fields of a task event that is equivalent to a stored result.

    The task's arguments are never in the headers, because they may be private.
    """
    yield "type", f"task-{_EVENT_TYPES.get(meta.status, 'progress')}"
    yield "uuid", meta.task_id
    yield "hostname", meta.extended.get("worker") or headers.get(WORKER_HEADER)
    with suppress(TypeError, ValueError):  # missing, or not a timestamp
        yield (
            "timestamp",
            datetime.fromisoformat(cast("str", headers.get(TIMESTAMP_HEADER))).timestamp(),
        )
    yield "state", meta.status
    yield "traceback", meta.traceback
    yield "name", meta.extended.get("name") or headers.get(TASK_NAME_HEADER)
    yield "runtime", headers.get(RUNTIME_HEADER)
    yield "retries", meta.extended.get("retries")
    for name in ("args", "kwargs"):
        if name in meta.extended:
            yield name, short_repr(meta.extended[name])
    if meta.status == states.SUCCESS:
        yield "result", short_repr(meta.result)
    elif isinstance(meta.result, dict) and "exc_type" in meta.result:
        exception_args = meta.result.get("exc_message")
        words = (
            ", ".join(map(str, exception_args))
            if isinstance(exception_args, list)
            else str(exception_args)
        )
        yield "exception", f"{meta.result['exc_type']}: {words}"
    elif meta.status == states.FAILURE:
        yield "exception", short_repr(meta.result)
    else:
        yield "meta", meta.result


def truncate_event(event: Mapping[str, Any]) -> dict[str, Any]:
    """Truncate or drop an event's long values, to limit the memory used per task."""
    kept: dict[str, Any] = {}
    for name, value in event.items():
        if isinstance(value, str):
            kept[name] = (
                value[-LONG_TEXT_LENGTH_MAX:] if name == "traceback" else value[:TEXT_LENGTH_MAX]
            )
        elif not isinstance(value, dict | list) or len(repr(value)) <= LONG_TEXT_LENGTH_MAX:
            kept[name] = value
    return kept


def short_repr(value: object) -> str | None:
    """Return a value's truncated repr, as workers put it in events. Strings are only truncated."""
    if value is None:
        return None
    if isinstance(value, str):
        return value[:TEXT_LENGTH_MAX]
    return repr(value)[:TEXT_LENGTH_MAX]
