"""What operators send to a run: signals, queries, cancels and retries.

A node publishes the same records as a program does. It asks the worker to put an answer into the
run's history, and reads it from there.
"""

from __future__ import annotations

import json
from typing import Annotated, Any, Final

import msgspec
import trio

from leveret.actors import Actor, supervise, tell
from leveret.amqp.delivery import encode_record, encode_route
from leveret.broker.publishing.run import PublishRun
from leveret.catalog.model import Queue
from leveret.histories import records
from leveret.histories.records import Record
from leveret.histories.timeline import reason_in
from leveret.management.operations.controls import ControlError
from leveret.management.operations.operation import Json, Option, VirtualHost, Word, operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.rights import OnRun

from .reading import SHOWN_BYTES, find_run, history_of, read
from .runs import state_of

SUBJECT: Final = "Workflows"
PLACE: Final = "POST /api/workflow-runs/{vhost}/{workflow}/{run}"
WRITERS: Final = OnRun(run="write")
NAME_MAX: Final = 255
ANSWER_WITHIN_S: Final = 8.0
LOOK_S: Final = 0.05


class Sent(msgspec.Struct, frozen=True):
    """The broker has stored the message. A worker acts on it next."""

    workflow: str
    run: str


class Retried(Sent, frozen=True):
    """The step from which the run continues."""

    step: str


class Answer(msgspec.Struct, frozen=True):
    """What a run has answered."""

    answer: Any


def _printed(reply: Answer, _: object) -> str:
    return json.dumps(reply.answer, ensure_ascii=False)


@operation(right=WRITERS, http=f"{PLACE}/signal", said="sent signal {name} to run {run}")
async def signal_run(
    parts: NodeParts,
    vhost: VirtualHost,
    workflow: str,
    run: str,
    name: str,
    payload: Json = None,
) -> Sent:
    """Send a signal to a run. The payload is a JSON value, by default `true`.

    Examples:
      leveret ctl signal_run shop.order order-7 approved
      leveret ctl signal_run shop.order order-7 approved '{"by": "ada"}'
    """
    queue = await _open_run(parts, vhost, workflow, run)
    await _publish(parts, queue, _request(records.SIGNAL, name, payload or "true"))
    return Sent(workflow, run)


@operation(right=OnRun(run="write", answer="read"), http=f"{PLACE}/update", said=_printed)
async def update_run(
    parts: NodeParts,
    vhost: VirtualHost,
    workflow: str,
    run: str,
    name: str,
    payload: Json = None,
) -> Answer:
    """Send an update to a run, and wait for the answer. The payload is a JSON value.

    Examples:
      leveret ctl update_run shop.cart cart-7 add '"hay"'
    """
    queue = await _open_run(parts, vhost, workflow, run)
    return await _ask(parts, queue, _request(records.SIGNAL, name, payload or "true"))


@operation(right=OnRun(run="read"), http=f"{PLACE}/query", said=_printed)
async def query_run(
    parts: NodeParts,
    vhost: VirtualHost,
    workflow: str,
    run: str,
    name: str,
    args: Json = None,
) -> Answer:
    """Send a query to a run, and show the result. The arguments are a JSON list.

    Examples:
      leveret ctl query_run shop.cart cart-7 contents
    """
    query = _request(records.QUERY, name, args or "[]")
    if not query.body.startswith(b"["):
        raise ControlError("refused", "the arguments of a query must be a JSON list, such as [7]")
    return await _ask(parts, await find_run(parts, vhost, workflow, run), query)


@operation(right=WRITERS, http=f"{PLACE}/cancel", said="asked run {run} to cancel itself")
async def cancel_run(
    parts: NodeParts,
    vhost: VirtualHost,
    workflow: str,
    run: str,
    *,
    force: Annotated[bool, Option("Don't wait for the calls that are under way.")] = False,
) -> Sent:
    """Cancel a run. The workflow's code gets the exception Cancelled, and can undo its steps."""
    queue = await _open_run(parts, vhost, workflow, run)
    await _publish(parts, queue, Record(records.CANCEL, name=records.FORCED if force else ""))
    return Sent(workflow, run)


@operation(right=WRITERS, http=f"{PLACE}/retry", said="run {run} continues from step {step}")
async def retry_run(
    parts: NodeParts,
    vhost: VirtualHost,
    workflow: str,
    run: str,
    step: Annotated[str | None, Word()] = None,
) -> Retried:
    """Retry a failed or paused run, starting at the step that you choose.

    The default is the last step that failed. The run does this step and all later ones again,
    with new idempotency keys.

    Examples:
      leveret ctl retry_run shop.order order-7
      leveret ctl retry_run shop.order order-7 2.1.1
    """
    queue = await find_run(parts, vhost, workflow, run)
    history = await history_of(parts, queue)
    if history.state not in {records.FAILURE, records.IS_PAUSED}:
        raise ControlError(
            "refused",
            f'the workflow run "{run}" cannot be retried, because it is neither failed nor paused',
        )
    failed = [place for place, one in history.outcomes.items() if one.kind == records.FAILED]
    place = (step or "").strip() or (failed[-1] if failed else "")
    if place not in history.steps:
        problem = (
            f'it has no step "{place}"'
            if place
            else "it has no failed step; name the step that you want to retry"
        )
        remedy = "see `leveret ctl show_run`"
        raise ControlError(
            "refused",
            f'the workflow run "{run}" cannot be retried, because {problem}',
            remedy=remedy,
        )
    await _publish(parts, queue, Record(records.RETRY, place=place, epoch=history.epoch))
    return Retried(workflow, run, place)


@operation(right=WRITERS, http=f"{PLACE}/resume", said="a worker will try run {run} again")
async def resume_run(parts: NodeParts, vhost: VirtualHost, workflow: str, run: str) -> Sent:
    """Ask a worker to resume a paused run now."""
    queue = await _open_run(parts, vhost, workflow, run)
    await _publish(parts, queue, Record(records.RESUME))
    return Sent(workflow, run)


async def _open_run(parts: NodeParts, vhost: str, workflow: str, run: str) -> Queue:
    queue = await find_run(parts, vhost, workflow, run)
    # A failed run may have been retried, which only its history knows.
    is_listed = state_of(parts.catalog.model, queue) in {records.SUCCESS, records.FAILURE}
    if is_listed and (await history_of(parts, queue)).end is not None:
        raise ControlError("refused", f'the workflow run "{run}" has already ended')
    return queue


def _request(kind: str, name: str, value: str) -> Record:
    if not 0 < len(name) <= NAME_MAX:
        raise ControlError(
            "refused", f"the name of a signal, update or query must have 1 to {NAME_MAX} characters"
        )
    try:
        body = value.removeprefix("\ufeff").strip().encode()
        msgspec.json.decode(body)
    except (ValueError, RecursionError) as error:
        remedy = "a JSON string needs double quotes, for example '\"yes\"'"
        raise ControlError(
            "refused", f"the given value is not valid JSON: {error}", remedy=remedy
        ) from None
    return Record(kind, name=name, content_type="application/json", body=body)


async def _ask(parts: NodeParts, queue: Queue, request: Record) -> Answer:
    """Publish a request, and wait until its answer is in the history."""
    latest = await read(parts, queue, -1)
    first = latest[-1].sequence + 1 if latest else 1
    request.reply_to = queue.name
    with trio.move_on_after(ANSWER_WITHIN_S):
        await _publish(parts, queue, request)
        while True:
            for stored in await read(parts, queue, first):
                record, first = stored.record(), stored.sequence + 1
                if record.request == request.id and not record.place:
                    return _answer_in(record)
            await trio.sleep(LOOK_S)
    raise ControlError(
        "timeout",
        f"the workflow did not answer within {ANSWER_WITHIN_S:g} s. It may still handle your "
        "request later",
        remedy="use `leveret ctl list_workflows` to check that a worker is running",
    )


def _answer_in(record: Record) -> Answer:
    if record.kind == records.FAILED:
        raise ControlError("refused", reason_in(record))
    try:
        return Answer(msgspec.json.decode(record.body)["result"])
    except (ValueError, RecursionError, LookupError, TypeError):
        problem = f"the answer is not JSON, or has more than {SHOWN_BYTES} bytes"
        raise ControlError(
            "refused", problem, remedy="send the request from a Python program instead"
        ) from None


class _Home(Actor[object]):
    """Takes the place of a publisher's connection."""

    def __init__(self, is_back: trio.Event) -> None:
        self._is_back = is_back

    def receive(self, message: object) -> None:
        """Note that the queues have answered."""
        self._is_back.set()


async def _publish(parts: NodeParts, queue: Queue, record: Record) -> None:
    """Store a record in a history, and wake its run."""
    if parts.alarms.reason is not None:
        raise ControlError(
            "unavailable",
            "the request cannot be sent, because an alarm is blocking all publishers: "
            f"{parts.alarms.reason}",
        )
    record.id = parts.random_bytes(16).hex()
    wakeups = records.wakeups(records.split(queue.name)[0])
    header = record.properties(parts.directory.now_ms(), run=queue.name).encode(len(record.body))
    is_back, exchange = trio.Event(), parts.directory.exchange(queue.vhost, "")
    async with supervise() as supervisor:
        run = PublishRun(
            connection=supervisor.spawn(lambda: _Home(is_back), "a message for a run"),
            channel=0,
            epoch=0,
            exchange="",
            routing_key=queue.name,
            mandatory=False,
            first_confirm=1,
        )
        run.records.append(encode_record(encode_route("", queue.name), header, record.body))
        run.size_bytes, run.copies, run.is_told = len(run.records[0]), (wakeups,), True
        if exchange is None or not tell(exchange, run):
            run.lose()
        await is_back.wait()
    if run.refused or run.is_dropped:
        raise ControlError(
            "unavailable",
            "the broker could not store your request for this workflow run; try again",
        )
