"""A process's cache of task results, and the futures that wait for them.

Workers send each state of a task to the queue that the call named. The states are cached, so a
result can be read many times. A result stays as long as the program has a handle to it, or while
the cache holds at most `CACHED_RESULTS_MAX` results.
"""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Self
from weakref import WeakValueDictionary

from leveret.client import Properties
from leveret.tasks import states
from leveret.tasks.config import clock
from leveret.tasks.exceptions import TaskRevokedError, rebuilt
from leveret.tasks.protocol import serialization
from leveret.tasks.protocol.error_state import STATE_KEY, error_from_state
from leveret.tasks.protocol.ids import new_id, process_tag

from .batch import OutgoingMessage
from .result_queue import STATE_HEADER, result_headers

log = logging.getLogger("leveret.tasks.replies")

EXTENDED_FIELDS: Final = ("name", "args", "kwargs", "worker", "retries", "queue")
"""The fields that describe the call in a result, if `result_extended` is on."""
SAVED: Final = "SAVED"
"""The pseudo-state under which a saved group is stored. It isn't final, so the group can be saved
again."""
ABORTED: Final = "ABORTED"
"""The state that asks a running task to stop."""
TIMESTAMP_HEADER: Final = "told-at"
"""The header with the time at which a state was reported."""
TASK_NAME_HEADER: Final = "told-task"
WORKER_HEADER: Final = "told-worker"
RUNTIME_HEADER: Final = "told-runtime"
"""The header with the task's run time in seconds. Tools that list results show it."""
CACHED_RESULTS_MAX: Final = 10_000
"""The cache's size limit. Beyond it, the oldest results without a handle are evicted."""


class ResultPin:
    """A token that keeps a task's result in the cache while any `AsyncResult` references it."""

    __slots__ = ("__weakref__",)


@dataclass
class TaskMeta:
    """A task's state and result, with the fields of a result message.

    result: the value; for an exception `exc_type`, `exc_message` and `exc_module`.
    """

    task_id: str
    status: str = states.PENDING
    result: Any = None
    traceback: str | None = None
    children: list[Any] = field(default_factory=list)
    date_done: datetime | None = None
    history: list[tuple[str, datetime]] = field(default_factory=list)
    """The states that the task has gone through, each with its time."""
    extended: dict[str, Any] = field(default_factory=dict)

    @property
    def is_ready(self) -> bool:
        """Whether the task has finished."""
        return self.status in states.READY_STATES

    @classmethod
    def from_wire(cls, body: dict[str, Any]) -> Self:
        """Create an instance from the body of a result message."""
        return cls(
            task_id=str(body["task_id"]),
            status=str(body["status"]),
            result=body.get("result"),
            traceback=body.get("traceback"),
            children=body.get("children") or [],
            extended={name: body[name] for name in EXTENDED_FIELDS if name in body},
        )

    def to_wire(self) -> dict[str, Any]:
        """Return the body of the result message."""
        return {
            "task_id": self.task_id,
            "status": self.status,
            "result": self.result,
            "traceback": self.traceback,
            "children": self.children,
            **self.extended,
        }


def decoded_result(meta: TaskMeta) -> object:
    """Return the result value of a state, rebuilding a serialized exception."""
    result = meta.result
    if meta.status in states.EXCEPTION_STATES and isinstance(result, dict) and "exc_type" in result:
        if STATE_KEY in result:
            with suppress(Exception):  # its classes may have changed since
                return error_from_state(result[STATE_KEY])
        return rebuilt(result["exc_type"], result.get("exc_message", ()), result.get("exc_module"))
    if meta.status in states.EXCEPTION_STATES and not isinstance(result, BaseException):
        return TaskRevokedError(str(result)) if meta.status == states.REVOKED else Exception(result)
    return result


def state_message(
    meta: TaskMeta,
    reply_to: str,
    correlation_id: str | None,
    serializer: str,
    *,
    finished_attempt: int | None = None,
    run_headers: Mapping[str, Any] | None = None,
) -> OutgoingMessage:
    """Return the message that reports a task's state.

    finished_attempt: the number of the attempt that this state ends, if any.
    run_headers: further headers, from `describe_run`.

    Raises:
        TypeError, ValueError: the value can't be serialized.
    """
    content_type, encoding, body = serialization.encode(meta.to_wire(), serializer)
    properties = state_properties(
        meta.task_id, meta.status, content_type, encoding, run_headers or {}, finished_attempt
    )
    properties.correlation_id = correlation_id
    return OutgoingMessage("", reply_to, properties, body)


def state_properties(
    task_id: str,
    state: str,
    content_type: str,
    encoding: str,
    headers: Mapping[str, Any],
    finished_attempt: int | None = None,
) -> Properties:
    """Return the properties of the message that reports a task's state."""
    return Properties(
        content_type=content_type,
        content_encoding=encoding,
        correlation_id=task_id,
        delivery_mode=2,
        headers={
            **result_headers(task_id, finished_attempt),
            STATE_HEADER: str(state),
            TIMESTAMP_HEADER: clock.now().isoformat(),
            **headers,
        },
        priority=0,
    )


def describe_run(task: str | None, worker: str | None, runtime_s: float | None) -> dict[str, Any]:
    """Return the result headers that describe a run, for tools that list results."""
    headers = {TASK_NAME_HEADER: task, WORKER_HEADER: worker, RUNTIME_HEADER: runtime_s}
    return {name: value for name, value in headers.items() if value is not None}


def pending_state_message(task: Mapping[str, Any], serializer: str) -> OutgoingMessage:
    """Return the PENDING state message for the signature `task`, which was just called."""
    id_, reply_to = task["options"]["task_id"], task["options"]["reply_to"]
    call = {"name": task["task"], "args": task["args"], "kwargs": task["kwargs"]}
    return state_message(TaskMeta(id_, extended=call), reply_to, id_, serializer)


class ResultCache:
    """A thread-safe cache of the latest state of each task."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._metas: OrderedDict[str, TaskMeta] = OrderedDict()
        self._waiters: dict[str, list[Future[TaskMeta]]] = {}
        self._listeners: dict[Future[TaskMeta], Callable[[dict[str, Any]], object]] = {}
        self._pins: WeakValueDictionary[str, ResultPin] = WeakValueDictionary()
        self._evicted_ids: OrderedDict[str, None] = OrderedDict()
        """The IDs of finished tasks whose results were evicted."""
        self._newest_evicted_id = ""
        """The highest evicted ID among this process's tasks. The results of tasks with this or a
        lower ID may be missing from the cache."""

    def pin(self, task_id: str) -> ResultPin:
        """Keep a task's result cached for as long as the returned token is referenced."""
        token = self._pins.get(task_id)
        if token is None:
            self._pins[task_id] = token = ResultPin()
        return token

    def may_have_missed(self, task_id: str) -> bool:
        """Return whether the cache may lack the result of a task that this process called.

        Such a result must be read from the broker.
        """
        return task_id <= self._newest_evicted_id  # a process's IDs increase over time

    def mark_gap(self) -> None:
        """Note that the results of all earlier calls may never arrive by themselves."""
        with self._lock:
            self._newest_evicted_id = new_id()

    def record(self, meta: TaskMeta, timestamp: object = None) -> None:
        """Record a reported state. States that arrive after a final state are ignored.

        timestamp: the time from the message's header; by default, the current time.
        """
        now = datetime.fromisoformat(timestamp) if isinstance(timestamp, str) else clock.now()
        with self._lock:
            old = self._metas.get(meta.task_id)
            if old is not None and (old.is_ready or meta.status == states.PENDING):
                return
            if old is None:
                meta.history = [(meta.status, now)]
            elif (meta.status, now) in old.history[:-1]:
                return  # each lookup of another process's task replays all its states
            else:
                meta.extended = meta.extended or old.extended
                is_known = old.history[-1:] == [(meta.status, now)]
                meta.history = old.history if is_known else [*old.history, (meta.status, now)]
            is_ready = meta.is_ready
            if is_ready:
                meta.date_done = now
            self._metas[meta.task_id] = meta
            self._metas.move_to_end(meta.task_id)
            waiting = self._waiters.get(meta.task_id, [])
            listeners = [self._listeners[one] for one in waiting if one in self._listeners]
            if is_ready:
                self._waiters.pop(meta.task_id, None)
                for future in waiting:
                    self._listeners.pop(future, None)
            # A call adds at most one result, so evicting up to two lets an oversized cache shrink.
            # The cache can grow beyond its limit while `AsyncResult` objects pin their results.
            for _ in range(min(len(self._metas) - CACHED_RESULTS_MAX, 2)):
                self._evict_oldest()
        for listener in listeners:
            _notify_listener(listener, meta)
        for future in waiting if is_ready else ():
            if future.set_running_or_notify_cancel():
                future.set_result(meta)

    def _evict_oldest(self) -> None:
        oldest = next(iter(self._metas))
        if oldest in self._pins:
            self._metas.move_to_end(oldest)
            return
        self._evict(oldest)

    def _evict(self, task_id: str) -> None:
        meta = self._metas.pop(task_id)
        if task_id[-12:] != process_tag():
            return
        self._newest_evicted_id = max(self._newest_evicted_id, task_id)
        if meta.is_ready:
            self._evicted_ids[task_id] = None
            if len(self._evicted_ids) > CACHED_RESULTS_MAX:
                self._evicted_ids.popitem(last=False)

    def was_evicted(self, task_id: str) -> bool:
        """Return whether a task's result arrived but has been evicted since."""
        with self._lock:
            return task_id in self._evicted_ids and task_id not in self._metas

    def has_final_state(self, task_id: str) -> bool:
        """Return whether the cache holds a final state for the task."""
        cached = self._metas.get(task_id)
        return cached is not None and cached.is_ready

    def meta(self, task_id: str) -> TaskMeta:
        """Return a task's cached state, or PENDING if there is none."""
        with self._lock:
            return self._metas.get(task_id) or TaskMeta(task_id)

    def when_ready(
        self, task_id: str, listener: Callable[[dict[str, Any]], object] | None = None
    ) -> Future[TaskMeta]:
        """Return a future that completes when the task has finished.

        listener: called with the cached state and with each later one, in wire format.
        """
        future: Future[TaskMeta] = Future()
        notified: TaskMeta | None = None
        while True:
            with self._lock:
                cached = self._metas.get(task_id)
                if listener is None or cached is None or cached is notified:
                    if cached is None or not cached.is_ready:
                        self._waiters.setdefault(task_id, []).append(future)
                        if listener is not None:
                            self._listeners[future] = listener
                        return future
                    break
            # Call the listener outside the lock, because it may read other results.
            notified = cached
            _notify_listener(listener, cached)
        future.set_result(cached)
        return future

    def fail_waiters(self, error: Exception) -> None:
        """Fail all waiting futures with `error`, because the result consumer was lost."""
        self.mark_gap()
        with self._lock:
            waiting = [future for futures in self._waiters.values() for future in futures]
            self._waiters.clear()
            self._listeners.clear()
        for future in waiting:
            if future.set_running_or_notify_cancel():
                future.set_exception(error)

    def cancel_wait(self, task_id: str, future: Future[TaskMeta]) -> None:
        """Unregister a future that `when_ready` returned."""
        with self._lock:
            self._listeners.pop(future, None)
            waiting = self._waiters.get(task_id)
            if waiting is not None and future in waiting:
                waiting.remove(future)
                if not waiting:
                    del self._waiters[task_id]

    def forget(self, task_id: str) -> None:
        """Remove a task's state from the cache."""
        with self._lock:
            if task_id in self._metas:
                self._evict(task_id)


def _notify_listener(listener: Callable[[dict[str, Any]], object], meta: TaskMeta) -> None:
    try:
        listener(meta.to_wire())
    except Exception:
        log.exception("your on_message callback failed for task %s", meta.task_id)
