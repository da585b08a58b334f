"""What workers and their tasks do, for as long as somebody looks: no longer is anything read.

Workers tell monitors of themselves, and with `-E` of each task; how tasks ended stands in the
stream of results, too. Celery's workers tell the same. Nothing is made for a look but a queue that
goes with it, and what comes faster than it can be read is passed over.
"""

from __future__ import annotations

import itertools
import json
import logging
import math
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final, cast

import trio

from leveret.amqp import Properties
from leveret.management.operations.controls import ControlError
from leveret.management.operations.direct_channel import DirectChannel, direct_channel
from leveret.management.operations.http_call import Call, CallError
from leveret.management.operations.queues.listing import list_queues
from leveret.management.operations.queues.messages import BODY_BYTES_MAX, MessageSeen, peek
from leveret.tasks import states
from leveret.tasks.control import REPLIES, REQUESTS
from leveret.tasks.endpoint.postbox import STREAM
from leveret.tasks.endpoint.replies import RAN_AS, RAN_FOR, RAN_ON, TOLD_AT, Meta
from leveret.tasks.events import EXCHANGE, QUEUE, State, Worker, events_in, queue_name
from leveret.tasks.ids import new_id

log = logging.getLogger(__name__)

TASKS_MAX: Final = 1000
"""Tasks of which is known at a time; beyond it the oldest are forgotten."""
WATCHES_MAX: Final = 16
"""For each user and virtual host one."""
IDLE_S: Final = 30.0
"""So long after the last look a watch ends."""
AGAIN_S: Final = 2.0
"""How often it is looked whether there are workers at all, and rest after a failure."""
MESSAGES_MAX: Final = 50
"""Messages with events that are read a second; the broker drops the oldest of further ones."""
EVENTS_BYTES_MAX: Final = 4 << 20
"""Of one message, with events of up to a thousand tasks; a longer one is passed over."""
RESULTS_MAX: Final = 300
"""Results that one look reads; of more that came since the last one the oldest are passed over."""
PEEK: Final = 100
ASKED: Final = ("active", "reserved", "scheduled", "active_queues")
ASK_WITHIN_S: Final = 0.5
"""How long workers have to tell what they run when a watch begins."""
TEXT_MAX: Final = 1000
LONG_MAX: Final = 8000
"""Of a traceback, whose end is kept, and of what a task told of its progress."""

_KINDS: Final = {
    states.PENDING: "sent",
    states.STARTED: "started",
    states.SUCCESS: "succeeded",
    states.FAILURE: "failed",
    states.RETRY: "retried",
    states.REVOKED: "revoked",
    states.REJECTED: "rejected",
}
"""The events that tell these states."""


_BEGINNING: Final = re.compile(
    r'\s*\{"task_id":\s*"([^"]+)",\s*"status":\s*"(\w+)"(?:,\s*"result":\s*)?'
)
"""Of a result, as Leveret's workers and Celery's write it."""


class Watch:
    """Follows the workers of one virtual host as one user."""

    def __init__(self) -> None:
        self.state = State(tasks_max=TASKS_MAX)
        self.refusal: ControlError | None = None
        """Why events cannot be read."""
        self.results_refusal: ControlError | None = None
        self.queues: set[str] = set()
        """Those that workers consume."""
        self.is_ready = trio.Event()
        self._until_s = 0.0
        self._scope = trio.CancelScope()
        self._results = -1
        """How many ever came, at the last look."""

    def look(self) -> None:
        """Go on for a while."""
        self._until_s = self._scope.deadline = trio.current_time() + IDLE_S

    async def run(self, call: Call, vhost: str) -> None:
        """Follow events until nobody looks any more."""
        while trio.current_time() < self._until_s:
            if call.parts.catalog.model.exchange(vhost, EXCHANGE) is not None:
                try:
                    user = call.asker.user
                    async with direct_channel(
                        call.parts, vhost, user, within_s=math.inf
                    ) as channel:
                        self._scope = trio.CancelScope(deadline=self._until_s)
                        with self._scope:
                            await self._follow(channel)
                except ControlError as error:
                    self.refusal = error
                except Exception:
                    log.exception(
                        "the Tasks page could not be updated because of an error in Leveret; "
                        "please report the stack trace"
                    )
            self.is_ready.set()
            await trio.sleep(AGAIN_S)

    async def _follow(self, channel: DirectChannel) -> None:
        name = queue_name()
        await channel.declare_queue(name, {"x-max-length": MESSAGES_MAX}, **QUEUE)
        await channel.bind(EXCHANGE, "queue", name, "#")
        self.refusal = None
        for verb, answers in (await _ask_workers(channel)).items():
            for worker, answer in answers.items():
                if isinstance(answer, list):
                    running = {"active": len(answer)} if verb == "active" else {}
                    self.state.event({"type": "worker-heartbeat", "hostname": worker, **running})
                    for one in answer:
                        self._take_answer(worker, verb, one)
        self.is_ready.set()
        await channel.consume(name)
        for count in itertools.count(1):
            message = await channel.next_message()
            if message.body_size <= EVENTS_BYTES_MAX:
                for event in events_in(message.body):
                    self.state.event(_bounded(event))
            if not count % MESSAGES_MAX:
                await trio.sleep(1)

    def _take_answer(self, worker: str, verb: str, one: Any) -> None:  # noqa: ANN401 - of any make
        """Take one thing that a worker says it has: a queue, or as an event a task."""
        if not isinstance(one, dict):
            return
        if verb == "active_queues":
            self.queues.add(str(one.get("name")))
            return
        task = one.get("request", one)
        if isinstance(task, dict) and task.get("id"):
            event = {
                "type": "task-started" if verb == "active" else "task-received",
                "hostname": worker,
                "uuid": task["id"],
                "name": task.get("name") or task.get("type"),
                "args": short(task.get("args")),
                "kwargs": short(task.get("kwargs")),
                "eta": one.get("eta"),
                "timestamp": task.get("time_start"),
            }
            self.state.event(event)

    async def read_results(self, call: Call, vhost: str) -> None:
        """Take what came into the stream of results since the last look."""
        if call.parts.catalog.model.queue(vhost, STREAM) is None:
            self.results_refusal = None
            return
        try:
            listed = await call.ask(list_queues, vhost=vhost, names=[STREAM])
            [stream] = listed.rows
            arrived, there = stream.arrived or 0, stream.messages or 0
            since = RESULTS_MAX if self._results < 0 else arrived - self._results
            offset = max(there - min(since, RESULTS_MAX), 0)
            while offset < there:
                peeked = await call.ask(
                    peek,
                    vhost=vhost,
                    queue=STREAM,
                    offset=offset,
                    count=PEEK,
                    body_bytes=BODY_BYTES_MAX,
                )
                if not peeked:
                    break
                offset += len(peeked)
                for message in peeked:
                    self._take(message)
            self._results = arrived  # only now: after a failure they are read once more
            self.results_refusal = None
        except ControlError as error:
            self.results_refusal = error

    def _take(self, message: MessageSeen) -> None:
        """Take a result as if its worker had told it as an event; pickles stay closed."""
        if not message.payload:
            return  # a mark of who reads the stream
        try:
            meta = Meta.from_wire(json.loads(message.payload))
        except (KeyError, TypeError, ValueError, RecursionError):
            begun = _BEGINNING.match(message.payload)
            if begun is None:
                return
            # It is cut, but what state it tells stands in front; mostly the traceback is long.
            start = message.payload[begun.end() :][: TEXT_MAX - 1]
            meta = Meta(begun[1], begun[2], result=f"{start}…")
            with suppress(ValueError, RecursionError):
                meta.result, _ = json.JSONDecoder().raw_decode(message.payload, begun.end())
        known = self.state.tasks.get(meta.task_id)
        if known is not None and (known.ready or meta.status == states.PENDING):
            return
        event = dict(_event_of(meta, message.headers))
        self.state.event(event, is_fresh=False)
        task = self.state.tasks[meta.task_id]
        if task.worker is None and event["hostname"]:  # that worker has gone since
            task.worker = Worker(str(event["hostname"]), is_online=False)


class Watches:
    """The watches of a node, which run in `nursery`."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._watches: dict[tuple[str, str], Watch] = {}

    async def state(self, call: Call, vhost: str) -> Watch:
        """Return what is known of the tasks of a virtual host, as the caller sees them.

        Raises:
            CallError: too many look already.
        """
        key = call.asker.user, vhost
        watch = self._watches.get(key)
        if watch is None:
            if len(self._watches) >= WATCHES_MAX:
                raise CallError(
                    503,
                    "unavailable",
                    f"too many Tasks pages are open (the limit is {WATCHES_MAX}). Close the pages "
                    "that you do not need, and try again later",
                )
            watch = self._watches[key] = Watch()
            watch.look()
            self._nursery.start_soon(self._run, key, watch, call)
        watch.look()
        await watch.is_ready.wait()
        await watch.read_results(call, vhost)
        return watch

    async def _run(self, key: tuple[str, str], watch: Watch, call: Call) -> None:
        try:
            await watch.run(call, key[1])
        finally:
            watch.is_ready.set()
            del self._watches[key]


async def broadcast(
    channel: DirectChannel,
    command: str,
    arguments: Mapping[str, object],
    *,
    within_s: float,
    ticket: str = "",
) -> None:
    """Send a remote control command to all workers.

    ticket: with which they answer to `REPLIES`; without it they do not. Workers that want signed
        messages pass it over: the broker has no key.
    """
    said: dict[str, object] = {"method": command, "arguments": arguments}
    if ticket:
        said |= {"ticket": ticket, "reply_to": {"exchange": REPLIES, "routing_key": ticket}}
    properties = Properties(
        content_type="application/json",
        content_encoding="utf-8",
        headers={"clock": 1, "expires": datetime.now(UTC).timestamp() + within_s},
    )
    await channel.send(REQUESTS, "", properties, json.dumps(said).encode())


async def _ask_workers(channel: DirectChannel) -> dict[str, dict[str, Any]]:
    """Return what the workers answer in time to each of `ASKED`, by their names."""
    tickets = {new_id(): verb for verb in ASKED}
    await channel.declare_exchange(REQUESTS, "fanout")
    await channel.declare_exchange(REPLIES, "direct")
    name = f"{next(iter(tickets))}.{REPLIES}"
    await channel.declare_queue(name, **QUEUE)
    answers: dict[str, dict[str, Any]] = {verb: {} for verb in ASKED}
    await channel.consume(name)
    for ticket, verb in tickets.items():
        await channel.bind(REPLIES, "queue", name, ticket)
        await broadcast(channel, verb, {}, within_s=ASK_WITHIN_S, ticket=ticket)
    with trio.move_on_after(ASK_WITHIN_S):
        while True:
            message = await channel.next_message()
            asked = tickets.get(message.routing_key)
            try:
                answer = json.loads(message.body)
            except (ValueError, RecursionError):
                continue  # that worker writes in another form
            if asked is not None and isinstance(answer, dict):
                answers[asked] |= answer
    await channel.cancel()
    return answers


def _event_of(meta: Meta, headers: Mapping[str, object]) -> Iterator[tuple[str, object]]:
    """Yield the fields of the event. Its headers have no arguments, since these may be private."""
    yield "type", f"task-{_KINDS.get(meta.status, 'progress')}"
    yield "uuid", meta.task_id
    yield "hostname", meta.extended.get("worker") or headers.get(RAN_ON)
    with suppress(TypeError, ValueError):  # it is none, or no time
        yield "timestamp", datetime.fromisoformat(cast("str", headers.get(TOLD_AT))).timestamp()
    yield "state", meta.status
    yield "traceback", meta.traceback
    yield "name", meta.extended.get("name") or headers.get(RAN_AS)
    yield "runtime", headers.get(RAN_FOR)
    yield "retries", meta.extended.get("retries")
    for name in ("args", "kwargs"):
        if name in meta.extended:
            yield name, short(meta.extended[name])
    if meta.status == states.SUCCESS:
        yield "result", short(meta.result)
    elif isinstance(meta.result, dict) and "exc_type" in meta.result:
        said = meta.result.get("exc_message")
        words = ", ".join(map(str, said)) if isinstance(said, list) else str(said)
        yield "exception", f"{meta.result['exc_type']}: {words}"
    elif meta.status == states.FAILURE:
        yield "exception", short(meta.result)
    else:
        yield "meta", meta.result


def _bounded(event: Mapping[str, Any]) -> dict[str, Any]:
    """Return an event without what is too long to be kept of each of many tasks."""
    kept: dict[str, Any] = {}
    for name, value in event.items():
        if isinstance(value, str):
            kept[name] = value[-LONG_MAX:] if name == "traceback" else value[:TEXT_MAX]
        elif not isinstance(value, dict | list) or len(repr(value)) <= LONG_MAX:
            kept[name] = value
    return kept


def short(value: object) -> str | None:
    """Return how a value is written in Python, as workers tell it; not all of a long one."""
    if value is None or isinstance(value, str):
        return value and value[:TEXT_MAX]
    return repr(value)[:TEXT_MAX]
