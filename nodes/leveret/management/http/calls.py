"""The HTTP route that shows one call, from its message, its stored states and its worker."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Final

import msgspec

from leveret.amqp.delivery import Record
from leveret.broker.stream_keys import DELETE_HEADER, KEY_ARGUMENT, KEY_BYTES_MAX
from leveret.management.operations.access_rules import VHOST_CONTENTS_ACCESS, may_use, may_use_queue
from leveret.management.operations.call_places import CallMessage, current_state, find_messages
from leveret.management.operations.catalog_access import read_catalog_requiring
from leveret.management.operations.context import NodeContext
from leveret.management.operations.direct_channel import direct_channel
from leveret.management.operations.errors import OperationError
from leveret.management.operations.http_call import ApiCall, HttpError
from leveret.management.operations.operation import operation
from leveret.management.operations.rows import JsonObject
from leveret.task_protocol import states
from leveret.task_protocol.events import Task
from leveret.task_protocol.histories.names import split_history_queue_name
from leveret.task_protocol.names import RESULT_STREAM, REVOCATION_STREAM
from leveret.task_protocol.result_reader import Report, ResultReader

from .result_scans import decode_task, task_json
from .stored_results import headers_of
from .task_watches import TaskWatches

ATTEMPTS_MAX: Final = 50
_ATTEMPT_ENDS: Final = states.READY_STATES | {states.RETRY, states.SNOOZED}


class StoredCall(msgspec.Struct, kw_only=True):
    """The broker's stored facts about a call."""

    message: CallMessage | None
    reported: Task | None
    """Its stored state."""
    attempts: list[Task]
    """The latest states that have ended an attempt, oldest first."""
    is_complete: bool
    may_revoke: bool
    may_call: bool
    may_rerun: bool


@operation(access=VHOST_CONTENTS_ACCESS)
async def read_call(context: NodeContext, vhost: str, id: str) -> StoredCall:  # noqa: A002 - as in the path
    """Return a call's message and stored states, as far as the user may read them."""
    if not 0 < len(id.encode(errors="replace")) <= KEY_BYTES_MAX:
        raise OperationError("refused", f"a call's ID has 1 to {KEY_BYTES_MAX} bytes")
    await read_catalog_requiring(context, vhost=vhost)
    # A worker stores the end before it acknowledges, so this order misses neither.
    found = await find_messages(context, vhost, [id], details=True)
    reported, attempts = await _read_states(context, vhost, id)
    message = found.by_id().get(id)
    may_call = await may_use(context, vhost, "exchange", "amq.default", "write")
    return StoredCall(
        message=message,
        reported=reported,
        attempts=attempts,
        is_complete=found.is_complete,
        may_revoke=may_call and await may_use_queue(context, vhost, REVOCATION_STREAM, "configure"),
        may_call=may_call,
        may_rerun=bool(message and await may_use_queue(context, vhost, message.queue, "write")),
    )


async def _read_states(
    context: NodeContext, vhost: str, id_: str
) -> tuple[Task | None, list[Task]]:
    has_results = context.catalog.model.queue(vhost, RESULT_STREAM) is not None
    if not has_results or not await may_use_queue(context, vhost, RESULT_STREAM, "read"):
        return None, []
    reader = ResultReader[Record](keeps_history=False)
    ends = deque[Record](maxlen=ATTEMPTS_MAX)
    async with direct_channel(context, vhost) as channel:
        await channel.consume_stream(RESULT_STREAM, {KEY_ARGUMENT: [id_]})
        while (batch := await channel.next_stored_batch()) is not None:
            for _, record in batch:
                headers = headers_of(record)
                report = Report.from_headers(headers)
                if DELETE_HEADER in headers:
                    reader = ResultReader(keeps_history=False)
                    ends.clear()
                    continue
                counts = record.body_size and reader.add(record, report)
                if counts and report.state in _ATTEMPT_ENDS:
                    ends.append(record)
    reported = decode_task(id_, reader.records[-1]) if reader.records else None
    return reported, [task for record in ends if (task := decode_task(id_, record))]


@read_call.route("GET /api/tasks/{vhost}/{id}")
async def show_call(call: ApiCall, vhost: str, id: str) -> JsonObject:  # noqa: A002 - as in the path
    """Show a call: its task, arguments, state and attempts, and the `place` of its message.

    `state` is null if nothing is known about the call.
    """
    id_ = id.strip()
    stored = await call.invoke(read_call, vhost=vhost, id=id_)
    message = stored.message
    seen = None
    is_running = False
    with suppress(HttpError):  # with too many watches, only the workers' own view is missing
        watch = await call.app_state(TaskWatches).get_watch(call, vhost)
        is_running = id_ in watch.running_ids
        if message is not None or not watch.has_left_worker(id_):
            seen = watch.state.tasks.get(id_)
    task = stored.reported or seen or Task(id_)
    if seen is not None and not task.ready and (is_running or seen.ready):
        task = seen
    state = current_state(task.state, message, is_running=is_running)
    reply = task_json(task, state)
    for name in "name", "args", "kwargs":
        reply[name] = reply[name] or getattr(seen, name, None)
    if message is not None:
        reply |= _message_json(message, state)
    elif stored.reported is None and seen is None:
        reply["state"] = None
    return {
        **dict.fromkeys(("queue", "place", "due_ms", "workflow", "run")),
        **reply,
        "attempts": [task_json(one, one.state) for one in stored.attempts],
        "is_complete": stored.is_complete,
        "may_revoke": stored.may_revoke,
        "may_run_again": stored.may_rerun if reply.get("place") == "failed" else stored.may_call,
    }


def _message_json(message: CallMessage, state: str) -> JsonObject:
    fields: JsonObject = {
        "name": message.task,
        "args": message.args,
        "kwargs": message.kwargs,
        "retries": message.retries,
        "queue": message.queue,
        "place": message.place,
        "due_ms": message.due_ms,
    }
    if message.history_queue:
        fields["workflow"], fields["run"] = split_history_queue_name(message.history_queue)
    if (failure := message.failure) is not None and state not in states.READY_STATES:
        fields |= {  # its result is ignored, or has expired
            "state": states.FAILURE,
            "is_over": True,
            "exception": f"{failure.error}: {failure.message}",
            "traceback": failure.traceback,
            "worker": failure.worker,
            "at_ms": failure.at_ms,
        }
    if failure is not None:
        fields["retries"] = failure.retries
    return {name: value for name, value in fields.items() if value}
