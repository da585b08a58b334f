"""Tasks and their workers, of Leveret and of Celery: seen, called again and revoked; ours."""

from __future__ import annotations

import math
from collections import Counter
from datetime import UTC, datetime
from heapq import nlargest
from operator import attrgetter
from typing import Any, Final, TypeVar

import msgspec

from leveret.amqp import Properties
from leveret.amqp.errors import AmqpError
from leveret.broker.access import ResourceRefused
from leveret.management.operations.changes import fresh_with
from leveret.management.operations.controls import ControlError, current_asker
from leveret.management.operations.direct_channel import NOT_FOUND, direct_channel, refusal_for
from leveret.management.operations.http_call import BODY_BYTES_MAX, Call, bad_request, check_values
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.publishing import publish, publish_as_caller
from leveret.management.operations.queues.listing import list_queues
from leveret.management.operations.rights import IN_VHOSTS, MANAGEMENT
from leveret.management.operations.rows import Shown, fields
from leveret.tasks import states
from leveret.tasks.calls.planning import PARTS
from leveret.tasks.control import REVOKED, REVOKED_ARGUMENTS
from leveret.tasks.endpoint.postbox import STREAM
from leveret.tasks.endpoint.replies import Meta, stated
from leveret.tasks.events import EXCHANGE, Task, Worker
from leveret.tasks.exceptions import TaskRevokedError
from leveret.tasks.ids import new_id
from leveret.tasks.message import Request, encode
from leveret.tasks.running import told

from .task_watches import Watches, broadcast

SHOWN_MAX: Final = 100
CHORDS_MAX: Final = 20
WITHIN_S: Final = 5.0
"""How long what workers are told is good; later it is nothing to them."""


T = TypeVar("T")


@operation(right=IN_VHOSTS)
async def list_chords(parts: NodeParts, vhost: str) -> list[Shown]:
    """Return the latest chords that wait for parts, the last one first.

    The queue of a chord has the parts that are done, and room for all but one.
    """
    model = await fresh_with(parts, vhost=vhost)
    try:
        parts.access.check(current_asker.get().user, vhost, "exchange", EXCHANGE, "read")
    except ResourceRefused as error:
        raise ControlError("forbidden", str(error)) from None
    queues = model.queues(vhost)
    waiting = (queue for queue in queues if queue.name.startswith(PARTS))
    names = [queue.name for queue in nlargest(CHORDS_MAX, waiting, key=attrgetter("uid"))]
    if not names:
        return []
    listed = await list_queues(parts, vhost=vhost, names=names)
    seen = {queue.name: queue for queue in listed.rows}
    return [
        {"id": name.removeprefix(PARTS), "done": seen[name].messages, "parts": room + 1}
        for name in names
        if name in seen and isinstance(room := seen[name].arguments.get("x-max-length"), int)
    ]


@list_chords.route("GET /api/tasks/{vhost}")
async def list_tasks(
    call: Call, reply: list[Shown], vhost: str, state: str = "", text: str = ""
) -> Shown:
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
        "chords": reply,
    }
    refusal = watch.refusal or watch.results_refusal
    if refusal is not None:
        shown["refusal"] = str(refusal)
    return shown


@publish.route("POST /api/tasks/{vhost}", body_bytes_max=BODY_BYTES_MAX)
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
    outcome = await publish_as_caller(call, "", queue, properties, body)
    if outcome == "unroutable":
        raise bad_request(f"there is no queue {queue!r}")
    if outcome == "refused":
        raise refusal_for("", queue)
    return {"id": request.id}


async def _read(given: T | str, kind: type[T]) -> T:
    if not isinstance(given, str):
        return given
    await check_values(given.encode())
    try:
        return msgspec.json.decode(given, type=kind)
    except (msgspec.DecodeError, RecursionError) as error:
        raise bad_request(f"arguments: {error}") from None


@operation(right=MANAGEMENT, http="POST /api/tasks/{vhost}/{id}/revoke")
async def revoke_task(parts: NodeParts, vhost: str, id: str, *, terminate: bool = False) -> None:  # noqa: A002 - as in the path
    """Revoke a task. To stop a task that is already running, send `{"terminate": true}`."""
    async with direct_channel(parts, vhost) as channel:
        # For workers that start later.
        await channel.declare_queue(REVOKED, REVOKED_ARGUMENTS, durable=True)
        await channel.send("", REVOKED, Properties(), id.encode())
        if parts.catalog.model.queue(vhost, STREAM) is not None:
            # Callers hear of it now, and not when the task is due.
            meta = Meta(id, states.REVOKED, told(TaskRevokedError("revoked")))
            result = stated(meta, STREAM, id, "json")
            await channel.send("", STREAM, result.properties, result.body)
        said = {"task_id": [id], "terminate": terminate, "signal": "SIGTERM"}
        await broadcast(channel, "revoke", said, within_s=WITHIN_S)


@operation(right=MANAGEMENT, http="POST /api/tasks/{vhost}/events")
async def enable_task_events(parts: NodeParts, vhost: str) -> None:
    """Make the workers send events for each task, as if they were started with `-E`."""
    async with direct_channel(parts, vhost) as channel:
        try:
            await broadcast(channel, "enable_events", {}, within_s=WITHIN_S)
        except AmqpError as error:
            if error.reply_code != NOT_FOUND:
                raise
            text = "no worker has connected yet: start a worker first"
            raise ControlError("refused", text) from None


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
