"""The results that have come to this process: what is known of each task, and who waits for it.

A worker tells each state of a task to the queue that the call named. What came is kept, so that a
result is read as often as one likes, as long as the program has a handle to it, or while
there are no more than `KEPT_MAX`.
"""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Self
from weakref import WeakValueDictionary

from leveret.client import Properties
from leveret.tasks import clock, content, states
from leveret.tasks.exceptions import TaskRevokedError, rebuilt
from leveret.tasks.ids import new_id, process_mark

from .batch import Outgoing
from .postbox import addressed

log = logging.getLogger("leveret.tasks.replies")

EXTENDED: Final = ("name", "args", "kwargs", "worker", "retries", "queue")
"""What a result says of its call, if `result_extended` is on."""
TOLD_AT: Final = "told-at"
"""The header of a result with its time: who reads it later wants to know."""
RAN_AS: Final = "told-task"
RAN_ON: Final = "told-worker"
RAN_FOR: Final = "told-runtime"
"""Headers of a result that say which task ran, where, and for how many seconds: for who lists
results that nobody waited for."""
KEPT_MAX: Final = 10_000
"""Results that are kept for who may ask by an id; beyond it those that are oldest are forgotten."""


class Hold:
    """What handles to one task have in common: while there is one, its result is kept."""

    __slots__ = ("__weakref__",)


@dataclass
class Meta:
    """What is known of a task, as it stands on the wire.

    result: the value; for an exception `exc_type`, `exc_message` and `exc_module`.
    """

    task_id: str
    status: str = states.PENDING
    result: Any = None
    traceback: str | None = None
    children: list[Any] = field(default_factory=list)
    date_done: datetime | None = None
    history: list[tuple[str, datetime]] = field(default_factory=list)
    """Each state with its time."""
    extended: dict[str, Any] = field(default_factory=dict)

    @property
    def is_ready(self) -> bool:
        """Whether the task is over."""
        return self.status in states.READY_STATES

    @classmethod
    def from_wire(cls, told: dict[str, Any]) -> Self:
        """Return what a result message says."""
        return cls(
            task_id=str(told["task_id"]),
            status=str(told["status"]),
            result=told.get("result"),
            traceback=told.get("traceback"),
            children=told.get("children") or [],
            extended={name: told[name] for name in EXTENDED if name in told},
        )

    def to_wire(self) -> dict[str, Any]:
        """Return the result message."""
        return {
            "task_id": self.task_id,
            "status": self.status,
            "result": self.result,
            "traceback": self.traceback,
            "children": self.children,
            **self.extended,
        }


def value_of(meta: Meta) -> object:
    """The value that a state comes with; an exception made again."""
    told = meta.result
    if meta.status in states.EXCEPTION_STATES and isinstance(told, dict) and "exc_type" in told:
        return rebuilt(told["exc_type"], told.get("exc_message", ()), told.get("exc_module"))
    if meta.status in states.EXCEPTION_STATES and not isinstance(told, BaseException):
        return TaskRevokedError(str(told)) if meta.status == states.REVOKED else Exception(told)
    return told


def stated(
    meta: Meta,
    to: str,
    correlation_id: str | None,
    serializer: str,
    *,
    ended: int | None = None,
    ran: Mapping[str, Any] | None = None,
) -> Outgoing:
    """Return the message that tells a state.

    ended: the try that is over with it. ran: further headers, by the names above.

    Raises:
        TypeError, ValueError: the value has no form in the serializer.
    """
    kind, encoding, body = content.encode(meta.to_wire(), serializer)
    headers = {**addressed(meta.task_id, ended), TOLD_AT: clock.now().isoformat(), **(ran or {})}
    properties = Properties(
        content_type=kind,
        content_encoding=encoding,
        correlation_id=correlation_id,
        delivery_mode=2,
        headers=headers,
        priority=0,
    )
    return Outgoing("", to, properties, body)


def called(task: Mapping[str, Any], serializer: str) -> Outgoing:
    """Return the message that tells that a task was called, and waits. task: its signature."""
    id_, to = task["options"]["task_id"], task["options"]["reply_to"]
    call = {"name": task["task"], "args": task["args"], "kwargs": task["kwargs"]}
    return stated(Meta(id_, extended=call), to, id_, serializer)


class Replies:
    """What has come, by task. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._known: OrderedDict[str, Meta] = OrderedDict()
        self._waiting: dict[str, list[Future[Meta]]] = {}
        self._listening: dict[Future[Meta], Callable[[dict[str, Any]], object]] = {}
        self._held: WeakValueDictionary[str, Hold] = WeakValueDictionary()
        self._dropped: OrderedDict[str, None] = OrderedDict()
        """Of which the result had come, and is known no longer."""
        self._forgotten = ""
        """The newest id of this process of which a result may have come and not be known."""

    def hold(self, task_id: str) -> Hold:
        """Have a task's result not forgotten for as long as the caller has what is returned."""
        found = self._held.get(task_id)
        if found is None:
            self._held[task_id] = found = Hold()
        return found

    def may_have_missed(self, task_id: str) -> bool:
        """Whether the result of a task that this process called may be with the broker alone."""
        return task_id <= self._forgotten  # ids of one process grow

    def take(self, meta: Meta, told_at: object = None) -> None:
        """Note what a worker says. What comes after the end of a task changes nothing.

        told_at: when, as it stands in the message; else it is now.
        """
        now = datetime.fromisoformat(told_at) if isinstance(told_at, str) else clock.now()
        with self._lock:
            old = self._known.get(meta.task_id)
            if old is not None and (old.is_ready or meta.status == states.PENDING):
                return
            if old is None:
                meta.history = [(meta.status, now)]
            elif (meta.status, now) in old.history[:-1]:
                return  # each look at the task of another process reads its states from the start
            else:
                meta.extended = meta.extended or old.extended
                is_known = old.history[-1:] == [(meta.status, now)]
                meta.history = old.history if is_known else [*old.history, (meta.status, now)]
            is_ready = meta.is_ready
            if is_ready:
                meta.date_done = now
            self._known[meta.task_id] = meta
            self._known.move_to_end(meta.task_id)
            waiting = self._waiting.get(meta.task_id, [])
            listening = [self._listening[one] for one in waiting if one in self._listening]
            if is_ready:
                self._waiting.pop(meta.task_id, None)
                for future in waiting:
                    self._listening.pop(future, None)
            # Two at a time: there are less again when handles have gone.
            for _ in range(min(len(self._known) - KEPT_MAX, 2)):
                self._forget_oldest()
        for listener in listening:
            _tell(listener, meta)
        for future in waiting if is_ready else ():
            if future.set_running_or_notify_cancel():
                future.set_result(meta)

    def _forget_oldest(self) -> None:
        oldest = next(iter(self._known))
        if oldest in self._held:
            self._known.move_to_end(oldest)
            return
        self._drop(oldest)

    def _drop(self, task_id: str) -> None:
        meta = self._known.pop(task_id)
        if task_id[-12:] != process_mark():
            return
        self._forgotten = max(self._forgotten, task_id)
        if meta.is_ready:
            self._dropped[task_id] = None
            if len(self._dropped) > KEPT_MAX:
                self._dropped.popitem(last=False)

    def has_dropped(self, task_id: str) -> bool:
        """Whether a task's result came, and is not known here any more."""
        with self._lock:
            return task_id in self._dropped and task_id not in self._known

    def has_ended(self, task_id: str) -> bool:
        """Whether the final state of a task is known here."""
        known = self._known.get(task_id)
        return known is not None and known.is_ready

    def meta(self, task_id: str) -> Meta:
        """Return what is known now; PENDING if it is nothing."""
        with self._lock:
            return self._known.get(task_id) or Meta(task_id)

    def ready(
        self, task_id: str, listener: Callable[[dict[str, Any]], object] | None = None
    ) -> Future[Meta]:
        """Return a future that is done when the task is over.

        listener: called with the state that is known and with each that comes until then, as it
            stands on the wire.
        """
        future: Future[Meta] = Future()
        told: Meta | None = None
        while True:
            with self._lock:
                known = self._known.get(task_id)
                if listener is None or known is None or known is told:
                    if known is None or not known.is_ready:
                        self._waiting.setdefault(task_id, []).append(future)
                        if listener is not None:
                            self._listening[future] = listener
                        return future
                    break
            # Not under the lock: it may ask for other results.
            told = known
            _tell(listener, known)
        future.set_result(known)
        return future

    def fail(self, error: Exception) -> None:
        """Nothing more comes: tell who waits. What comes meanwhile is missed."""
        with self._lock:
            self._forgotten = new_id()
            waiting = [future for futures in self._waiting.values() for future in futures]
            self._waiting.clear()
            self._listening.clear()
        for future in waiting:
            if future.set_running_or_notify_cancel():
                future.set_exception(error)

    def leave(self, task_id: str, future: Future[Meta]) -> None:
        """Nobody waits for that future any more."""
        with self._lock:
            self._listening.pop(future, None)
            waiting = self._waiting.get(task_id)
            if waiting is not None and future in waiting:
                waiting.remove(future)
                if not waiting:
                    del self._waiting[task_id]

    def forget(self, task_id: str) -> None:
        """Drop what is known of a task."""
        with self._lock:
            if task_id in self._known:
                self._drop(task_id)


def _tell(listener: Callable[[dict[str, Any]], object], meta: Meta) -> None:
    try:
        listener(meta.to_wire())
    except Exception:
        log.exception("your on_message callback failed for task %s", meta.task_id)
