"""Tasks and their workers, of Leveret and of Celery: seen, called again and revoked; ours."""

from __future__ import annotations

import math
from collections import Counter
from datetime import UTC, datetime
from heapq import nlargest
from operator import attrgetter
from typing import Any, Final, TypeVar

import msgspec

from leveret.client import NotFound, Properties, Unroutable
from leveret.management.http.paging import Shown, fields
from leveret.management.http.request import BODY_BYTES_MAX, Call, bad_request, check_values
from leveret.management.http.routing import route
from leveret.management.operations.entities import list_queues
from leveret.tasks import states
from leveret.tasks.calls.planning import PARTS
from leveret.tasks.control import REQUESTS, REVOKED, REVOKED_ARGUMENTS
from leveret.tasks.endpoint.postbox import STREAM
from leveret.tasks.endpoint.replies import Meta, stated
from leveret.tasks.events import Task, Worker
from leveret.tasks.exceptions import TaskRevokedError
from leveret.tasks.ids import new_id
from leveret.tasks.message import Request, encode
from leveret.tasks.running import told

from .amqp import channel
from .task_watches import Watches, broadcast_message

SHOWN_MAX: Final = 100
CHORDS_MAX: Final = 20
WITHIN_S: Final = 5.0
"""How long what workers are told is good; later it is nothing to them."""


T = TypeVar("T")


@route("GET /api/tasks/{vhost}")
async def list_tasks(call: Call, vhost: str, state: str = "", text: str = "") -> Shown:
    """Show the task workers, the latest tasks, and the unfinished chords.

    Use `state` to filter the tasks. Use `text` to search their names, arguments and IDs.
    """
    watch = await call.kept(Watches).state(call, vhost)
    seen, text = watch.state, text.lower()
    found = []
    for _, task in seen.tasks_by_timestamp():
        said = (task.uuid, task.name, task.args, task.kwargs, task.exception)
        if state in {"", task.state} and any(text in str(one or "").lower() for one in said):
            found.append(task)
    shown: Shown = {
        "workers": [_worker(one) for one in sorted(seen.workers.values(), key=_hostname)],
        "queues": sorted(watch.queues),
        "states": dict(sorted(Counter(task.state for task in seen.tasks.values()).items())),
        "found": len(found),
        "tasks": [_task(task) for task in found[:SHOWN_MAX]],
        "chords": await _chords(call, vhost),
    }
    refusal = watch.refusal or watch.results_refusal
    if refusal is not None:
        shown["refusal"] = str(refusal)
    return shown


async def _chords(call: Call, vhost: str) -> list[Shown]:
    """Return the latest chords that wait for parts, the last one first.

    The queue of a chord has the parts that are done, and room for all but one.
    """
    queues = call.parts.catalog.model.queues(vhost)
    waiting = (queue for queue in queues if queue.name.startswith(PARTS))
    names = [queue.name for queue in nlargest(CHORDS_MAX, waiting, key=attrgetter("uid"))]
    if not names:
        return []
    listed = await call.ask(list_queues, vhost=vhost, names=names)
    seen = {queue.name: queue for queue in listed.rows}
    return [
        {"id": name.removeprefix(PARTS), "done": seen[name].messages, "parts": room + 1}
        for name in names
        if name in seen and isinstance(room := seen[name].arguments.get("x-max-length"), int)
    ]


@route("POST /api/tasks/{vhost}", body_bytes_max=BODY_BYTES_MAX)
async def call_task(
    call: Call,
    vhost: str,
    task: str,
    queue: str,
    args: list[Any] | str = "[]",
    kwargs: dict[str, Any] | str = "{}",
) -> Shown:
    """Call a task.

    You can also send `args` and `kwargs` as strings that contain JSON. This keeps a JavaScript
    client from rounding large numbers.
    """
    keeps_results = call.parts.catalog.model.queue(vhost, STREAM) is not None
    request = Request(
        task=task,
        id=new_id(),
        args=await _read(args, list[Any]),
        kwargs=await _read(kwargs, dict[str, Any]),
        origin=f"{call.asker.user} by HTTP",
        reply_to=STREAM if keeps_results else None,
        ignore_result=not keeps_results,
    )
    properties, body = encode(request, now=datetime.now(UTC))
    async with channel(call, vhost) as opened:
        try:
            await opened.publish(body, queue, properties=properties, mandatory=True)
        except Unroutable:
            raise bad_request(f"there is no queue {queue!r}") from None
    return {"id": request.id}


async def _read(given: T | str, kind: type[T]) -> T:
    if not isinstance(given, str):
        return given
    await check_values(given.encode())
    try:
        return msgspec.json.decode(given, type=kind)
    except (msgspec.DecodeError, RecursionError) as error:
        raise bad_request(f"arguments: {error}") from None


@route("POST /api/tasks/{vhost}/{id}/revoke")
async def revoke_task(call: Call, vhost: str, id: str, *, terminate: bool = False) -> None:  # noqa: A002 - as in the path
    """Revoke a task. To stop a task that is already running, send `{"terminate": true}`."""
    async with channel(call, vhost) as opened:
        # For workers that start later.
        await opened.declare_queue(REVOKED, arguments=REVOKED_ARGUMENTS)
        await opened.publish(id.encode(), REVOKED, properties=Properties())
        if call.parts.catalog.model.queue(vhost, STREAM) is not None:
            # Callers hear of it now, and not when the task is due.
            meta = Meta(id, states.REVOKED, told(TaskRevokedError("revoked")))
            result = stated(meta, STREAM, id, "json")
            await opened.publish(result.body, STREAM, properties=result.properties)
        said = {"task_id": [id], "terminate": terminate, "signal": "SIGTERM"}
        properties, body = broadcast_message("revoke", said, within_s=WITHIN_S)
        await opened.publish(body, exchange=REQUESTS, properties=properties)


@route("POST /api/tasks/{vhost}/events")
async def enable_events(call: Call, vhost: str) -> None:
    """Make the workers send events for each task, as if they were started with `-E`."""
    properties, body = broadcast_message("enable_events", {}, within_s=WITHIN_S)
    async with channel(call, vhost) as opened:
        try:
            await opened.publish(body, exchange=REQUESTS, properties=properties)
        except NotFound:
            raise bad_request("no worker has connected yet: start a worker first") from None


def _hostname(worker: Worker) -> str:
    return str(worker.hostname)


def _worker(one: Worker) -> Shown:
    return {
        "name": one.hostname,
        "is_alive": one.alive,
        "active": one.active,
        "processed": one.processed,
        "software": f"{one.sw_ident or ''} {one.sw_ver or ''}".strip(),
    }


def _task(one: Task) -> Shown:
    return {
        "id": one.uuid,
        "name": one.name,
        "state": one.state,
        "is_over": one.state in states.READY_STATES,
        "at_ms": int(one.timestamp * 1000) if math.isfinite(one.timestamp) else 0,
        "worker": one.worker and one.worker.hostname,
        **fields(one, "args", "kwargs", "retries", "eta", "runtime", "result", "exception"),
        **fields(one, "traceback", "progress"),
    }
