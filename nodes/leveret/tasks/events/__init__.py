"""What workers tell monitors, put together: which workers there are, what became of each task.

    def watch(app):
        state = app.events.State()

        def failed(event):
            state.event(event)
            print(state.tasks[event["uuid"]].info())

        with app.connection() as connection:
            receiver = app.events.Receiver(
                connection, handlers={"task-failed": failed, "*": state.event}
            )
            receiver.capture()

Workers tell of tasks with `-E`, those of Celery, too.
"""

from __future__ import annotations

import json
import os
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, fields
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self, TypeGuard, TypeVar
from uuid import uuid4

from leveret.tasks import clock, states
from leveret.tasks.current import app_or_default
from leveret.tasks.utils.nodenames import anon_nodename
from leveret.tasks.utils.time import utcoffset

if TYPE_CHECKING:
    from leveret.client.blocking import Channel
    from leveret.tasks.endpoint import Endpoint

T = TypeVar("T")
EXCHANGE: Final = "celeryev"
QUEUE: Final[Mapping[str, Any]] = {"durable": False, "exclusive": True, "auto_delete": True}
"""How a monitor declares its queue: its events go with it."""
TASKS_MAX: Final = 10_000
"""Tasks that a state remembers; beyond it the oldest are forgotten."""
NUMBER_MAX: Final = 2**53
"""A larger one is neither a time nor a count."""
SILENT_S: Final = 8.0
"""A worker that does not say for so long that it lives is taken for lost."""

_STATES: Final = {
    "sent": states.PENDING,
    "received": states.RECEIVED,
    "started": states.STARTED,
    "succeeded": states.SUCCESS,
    "failed": states.FAILURE,
    "retried": states.RETRY,
    "revoked": states.REVOKED,
    "rejected": states.REJECTED,
}


def queue_name() -> str:
    """Return a name for the queue of one monitor."""
    return f"celeryev.{uuid4()}"


def events_in(body: bytes) -> list[dict[str, Any]]:
    """Return the events of a message: one, or those of several tasks together; none if it is none.

    Examples:
        >>> events_in(b'{"type": "worker-online"}'), events_in(b"hare")
        ([{'type': 'worker-online'}], [])
    """
    try:
        told = json.loads(body)
    except (ValueError, RecursionError):
        return []
    several = told if isinstance(told, list) else [told]
    return [one for one in several if isinstance(one, dict) and isinstance(one.get("type"), str)]


@dataclass
class Worker:
    """A worker, by what it told last."""

    hostname: str
    heard_at: float = 0.0
    is_online: bool = True
    active: int | None = None
    processed: int | None = None
    loadavg: list[float] | None = None
    pid: int | None = None
    sw_ident: str | None = None
    sw_ver: str | None = None
    sw_sys: str | None = None
    freq: float | None = None

    @property
    def status_string(self) -> str:
        """ONLINE or OFFLINE."""
        return "ONLINE" if self.alive else "OFFLINE"

    @property
    def alive(self) -> bool:
        """Whether it said lately that it lives."""
        return self.is_online and clock.now().timestamp() - self.heard_at < SILENT_S


@dataclass
class Task:
    """A task, by all that was told of it; times are seconds since 1970."""

    uuid: str
    name: str | None = None
    state: str = states.PENDING
    worker: Worker | None = None
    timestamp: float = 0.0
    args: str | None = None
    kwargs: str | None = None
    root_id: str | None = None
    parent_id: str | None = None
    retries: int | None = None
    eta: str | None = None
    expires: str | None = None
    hostname: str | None = None
    """The sender of the latest event."""
    exchange: str | None = None
    routing_key: str | None = None
    sent: float | None = None
    rejected: float | None = None
    received: float | None = None
    started: float | None = None
    succeeded: float | None = None
    failed: float | None = None
    retried: float | None = None
    revoked: float | None = None
    runtime: float | None = None
    result: str | None = None
    exception: str | None = None
    traceback: str | None = None
    progress: dict[str, Any] = field(default_factory=dict)
    """What the task told with `update_state`."""

    queue: ClassVar[str]
    """Exists only after a `task-sent` event, because monitors ask for it with `getattr`."""

    @property
    def id(self) -> str:
        """Another name for `uuid`."""
        return self.uuid

    def as_dict(self) -> dict[str, Any]:
        """Return all fields, with the worker as its name."""
        return {**vars(self), "worker": self.worker and self.worker.hostname}

    @property
    def ready(self) -> bool:
        """Whether it is over."""
        return self.state in states.READY_STATES

    def info(self) -> dict[str, Any]:
        """Return what is known beside its name and its worker."""
        known = {one.name: getattr(self, one.name) for one in fields(self)}
        hidden = {"uuid", "name", "worker", "hostname", "timestamp", "state"}
        return {key: value for key, value in known.items() if value and key not in hidden}


_TEXTS: Final = frozenset(
    one.name for one in (*fields(Worker), *fields(Task)) if str(one.type).startswith("str")
)
_LISTS: Final = frozenset({"loadavg"})
_OF_WORKER: Final = frozenset(one.name for one in fields(Worker)) - {"heard_at", "is_online"}
_OF_TASK: Final = frozenset(one.name for one in fields(Task)) - {
    *("uuid", "state", "worker", "progress", "timestamp"),
    *_STATES,
}


class State:
    """The workers and the latest tasks, as far as their events tell.

    Examples:
        >>> state = State()
        >>> _ = state.event({"type": "task-received", "uuid": "1", "name": "farm.add"})
        >>> _ = state.event({"type": "task-succeeded", "uuid": "1", "result": "4"})
        >>> state.tasks["1"].name, state.tasks["1"].state, state.tasks["1"].result
        ('farm.add', 'SUCCESS', '4')
    """

    def __init__(
        self, *, tasks_max: int = TASKS_MAX, max_tasks_in_memory: int = 0, **_: object
    ) -> None:
        self.workers: dict[str, Worker] = {}
        self.tasks: OrderedDict[str, Task] = OrderedDict()
        """By id; of which something was told last is the last one."""
        self.counts: Counter[str] = Counter()
        """Events by type."""
        self._tasks_max = max_tasks_in_memory or tasks_max
        self._lock = threading.RLock()

    def event(
        self, event: Mapping[str, Any], *, is_fresh: bool = True
    ) -> tuple[tuple[Worker | Task | None, bool], str]:
        """Take an event; return its worker or task, whether that is new, and what happened.

        is_fresh: False: it stood somewhere, and does not say that its worker lives.
        """
        with self._lock:
            return self._event(event, is_fresh=is_fresh)

    def _event(
        self, event: Mapping[str, Any], *, is_fresh: bool
    ) -> tuple[tuple[Worker | Task | None, bool], str]:
        kind = event["type"]
        self.counts[kind] += 1
        group, _, what = kind.partition("-")
        hostname = str(event.get("hostname", "?"))
        if group == "worker":
            is_new = hostname not in self.workers
            worker = self._worker(hostname)
            worker.is_online = what != "offline"
            _take(worker, event, _OF_WORKER)
            return (worker, is_new), what
        if group == "task" and event.get("uuid"):
            is_new = str(event["uuid"]) not in self.tasks
            if not is_fresh:
                worker_of = self.workers.get(hostname)
            else:  # what is sent is told by who called
                worker_of = None if what == "sent" else self._worker(hostname)
            self._task(event, what, worker_of)
            return (self.tasks.get(str(event["uuid"])), is_new), what
        return (None, False), what

    def _worker(self, hostname: str) -> Worker:
        worker = self.workers.setdefault(hostname, Worker(hostname))
        worker.heard_at = clock.now().timestamp()
        return worker

    def _task(self, event: Mapping[str, Any], what: str, worker: Worker | None) -> None:
        uuid = str(event["uuid"])
        task = self.tasks.setdefault(uuid, Task(uuid))
        self.tasks.move_to_end(uuid)
        if len(self.tasks) > self._tasks_max:
            self.tasks.popitem(last=False)
        at = event.get("timestamp")
        task.timestamp = at if is_number(at) else clock.now().timestamp()
        task.worker = worker or task.worker
        _take(task, event, _OF_TASK)
        if what == "sent":  # it may arrive after the worker's events, so the state stays
            task.sent = task.timestamp
            if isinstance(queue := event.get("queue"), str):
                vars(task)["queue"] = queue
        elif what in _STATES:
            if task.state != states.SUCCESS:  # which is final; another worker may still run it
                task.state = _STATES[what]
            setattr(task, what, task.timestamp)
        elif not task.ready:
            task.state = str(event.get("state") or what.upper())
            if isinstance(told := event.get("meta"), dict):
                task.progress = told

    @property
    def event_count(self) -> int:
        """How many events have come."""
        return self.counts.total()

    @property
    def task_count(self) -> int:
        """How many events were about tasks that a worker has received."""
        return self.counts["task-received"]

    def freeze_while(
        self, fun: Callable[..., T], *args: Any, clear_after: bool = False, **kwargs: Any
    ) -> T:
        """Return what a function gives, to which the state doesn't change meanwhile.

        clear_after: then forget the tasks that have ended.
        """
        with self._lock:
            try:
                return fun(*args, **kwargs)
            finally:
                if clear_after:
                    self.clear()

    def clear(self, ready: bool = True) -> None:  # noqa: FBT001, FBT002 - as in Celery
        """Forget all tasks and counts; or, if `ready`, keep the tasks that haven't ended."""
        with self._lock:
            kept = [one for one in self.tasks.items() if ready and not one[1].ready]
            self.tasks.clear()
            self.tasks.update(kept)
            self.counts.clear()

    def alive_workers(self) -> list[Worker]:
        """Return the workers that said lately that they live."""
        return [worker for worker in self.workers.values() if worker.alive]

    def tasks_by_timestamp(self, limit: int | None = None) -> Iterator[tuple[str, Task]]:
        """Yield the tasks with their ids, starting with the one that has the latest event."""
        return islice(reversed(self.tasks.items()), limit)

    tasks_by_time = itertasks = tasks_by_timestamp

    def tasks_by_type(self, name: str, limit: int | None = None) -> Iterator[tuple[str, Task]]:
        """Yield the tasks that have a name, with their ids."""
        return islice((one for one in self.tasks_by_time() if one[1].name == name), limit)

    def tasks_by_worker(
        self, hostname: str, limit: int | None = None
    ) -> Iterator[tuple[str, Task]]:
        """Yield the tasks of a worker, with their ids."""
        worker = self.workers.get(hostname)
        found = (one for one in self.tasks_by_time() if worker and one[1].worker is worker)
        return islice(found, limit)

    def task_types(self) -> list[str]:
        """Return the names of the known tasks, in order."""
        return sorted({task.name for task in self.tasks.values() if task.name})


def _take(seen: object, event: Mapping[str, Any], names: frozenset[str]) -> None:
    """Note these fields; anybody may write events, so a text becomes one, and NaN is no number."""
    for name in names & event.keys():
        value = event[name]
        if name in _TEXTS and value is not None:
            setattr(seen, name, str(value))
        elif isinstance(value, list) if name in _LISTS else is_number(value):
            setattr(seen, name, value)


def is_number(value: object) -> TypeGuard[float]:
    """Whether a value from somebody's event can be a time or a count."""
    return isinstance(value, int | float) and abs(value) <= NUMBER_MAX


class Receiver:
    """Gives events to handlers by their type; `*` is for those that have none of their own."""

    def __init__(
        self,
        connection: Channel,
        handlers: Mapping[str, Callable[[dict[str, Any]], object]] | None = None,
        routing_key: str = "#",
        *,
        exchange: str = EXCHANGE,
        app: Any = None,
        **_: object,
    ) -> None:
        self._exchange = exchange if app is None else app.conf.event_exchange
        self._channel = connection
        self._routing_key = routing_key
        self.handlers = dict(handlers or {})
        self.should_stop = False
        """Set this to make `capture` return after the next event."""

    def capture(self, limit: int | None = None, timeout: float | None = None, **_: object) -> None:
        """Handle events forever, or until `limit` events have arrived.

        Raises:
            TimeoutError: no event arrived for `timeout` seconds.
        """
        for _event in self.itercapture(limit, timeout):
            if self.should_stop:
                return

    def itercapture(
        self, limit: int | None = None, timeout: float | None = None, **_: object
    ) -> Iterator[dict[str, Any]]:
        """Do the same as `capture`, and yield each event after its handler has run."""
        channel, count = self._channel, 0
        channel.declare_exchange(self._exchange, "topic")
        queue = channel.declare_queue(queue_name(), **QUEUE)
        channel.bind_queue(queue, self._exchange, self._routing_key)
        with channel.consume(
            queue, no_ack=True, timeout_s=float("inf") if timeout is None else timeout
        ) as messages:
            for message in messages:
                for event in events_in(message.body):
                    event["local_received"] = clock.now().timestamp()
                    self.process(event)
                    yield event
                    count += 1
                    if limit is not None and count >= limit:
                        return
        raise TimeoutError(f"no event arrived for {timeout:g} s")

    def process(self, event: dict[str, Any]) -> None:
        """Give one event to its handler."""
        handler = self.handlers.get(event["type"]) or self.handlers.get("*")
        if handler is not None:
            handler(event)


EventReceiver = Receiver


def Event(type: str, **fields: Any) -> dict[str, Any]:  # noqa: A002, N802 - Celery's names
    """Return an event with the current time."""
    return {"timestamp": clock.now().timestamp(), **fields, "type": type}


class EventDispatcher:
    """Sends your own events to monitors: `dispatcher.send("order-packed", number=7)`."""

    def __init__(
        self,
        connection: Channel | None = None,
        hostname: str | None = None,
        *,
        enabled: bool = True,
        app: Any = None,
        **_: object,
    ) -> None:
        self.app = app_or_default(app)
        self.hostname = hostname or anon_nodename()
        self.enabled = enabled
        self._connection = connection

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Do nothing, because each event is sent at once."""

    def send(self, type: str, **fields: Any) -> None:  # noqa: A002 - Celery's name
        """Send an event."""
        if not self.enabled:
            return
        sender = {"hostname": self.hostname, "utcoffset": utcoffset(), "pid": os.getpid()}
        event = Event(type, **{**sender, "clock": 0, **fields})
        exchange = self.app.conf.event_exchange
        with self.app.connection_or_acquire(self._connection) as connection:
            connection.declare_exchange(exchange, "topic")
            connection.Producer(exchange).publish(event, type.replace("-", "."))


class Events:
    """`app.events`: what a program needs to watch workers."""

    State = State

    def __init__(self, app: Endpoint) -> None:
        self.app = app

    @property
    def Receiver(self) -> Callable[..., Receiver]:  # noqa: N802 - Celery's name
        """What gives events to handlers."""
        return partial(Receiver, app=self.app)

    @property
    def Dispatcher(self) -> Callable[..., EventDispatcher]:  # noqa: N802 - Celery's name
        """The class that sends your own events."""
        return partial(EventDispatcher, app=self.app)

    def default_dispatcher(self, hostname: str | None = None, **options: Any) -> EventDispatcher:
        """Return a dispatcher that uses the app's connection."""
        return self.Dispatcher(None, hostname, **options)
