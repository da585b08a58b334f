"""Collects the results ("parts") of a chord's header tasks, and sends the chord's body.

The chord's queue has room for all parts but one, so the broker does the counting: the part that it
refuses is the last. That part's worker consumes the others, sends the body and deletes the queue.
It acknowledges its own task only afterwards, so if it dies, another worker reruns the task and
reaches the same point.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

import trio

from leveret.client import AccessRefused, NotFound, Properties, PublishRefused, Unroutable
from leveret.tasks.calls.planner import CHORD_QUEUE_PREFIX, MULTI_PART_HEADER, plan_messages
from leveret.tasks.endpoint.batch import OutgoingBatch
from leveret.tasks.protocol import serialization
from leveret.tasks.signature import signature

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from leveret.client import Message
    from leveret.tasks.app import App
    from leveret.tasks.endpoint.trio_transport import TrioTransport
    from leveret.tasks.protocol.message import Request

    SendBatch = Callable[[OutgoingBatch], Awaitable[None]]

log = logging.getLogger("leveret.tasks.worker")

GROUP_INDEX_HEADER: Final = "index"
RETRY_DELAY_S: Final = 0.1
"""The delay before retrying while another worker has exclusive use of the chord's queue, or while
parts are missing."""


async def submit_chord_result(
    app: App, transport: TrioTransport, request: Request, value: object, send: SendBatch
) -> None:
    """Publish a header task's result to the chord's queue.

    If it is the chord's last result, send the chord's body with `send`.
    """
    assert request.chord is not None
    name = f"{CHORD_QUEUE_PREFIX}{request.group}"
    content_type, encoding, body = serialization.encode(value, app.conf.result_serializer)
    properties = Properties(
        content_type=content_type,
        content_encoding=encoding,
        delivery_mode=2,
        headers={
            GROUP_INDEX_HEADER: request.group_index,
            MULTI_PART_HEADER: MULTI_PART_HEADER in request.headers,
        },
    )
    while True:
        try:
            await transport.channel.publish(body, name, properties=properties, mandatory=True)
        except Unroutable:
            return  # the body was sent, or a part has failed
        except PublishRefused:
            if await _try_complete_chord(app, transport, request, value, send):
                return
            await trio.sleep(RETRY_DELAY_S)
        else:
            return


async def _try_complete_chord(
    app: App, transport: TrioTransport, request: Request, value: object, send: SendBatch
) -> bool:
    """Send the body if all other parts have arrived. Return whether the chord is finished."""
    assert request.chord is not None
    name = f"{CHORD_QUEUE_PREFIX}{request.group}"
    size = int(request.chord.get("chord_size") or 0)
    own_index = request.group_index or 0
    parts: dict[int, Message] = {}
    async with transport.connection.channel() as channel:
        try:
            remaining = (await channel.declare_queue(name, passive=True)).message_count
            async with channel.consume(name, exclusive=True, prefetch=0) as deliveries:
                while remaining:
                    part = await anext(deliveries)
                    remaining -= 1
                    index = part.headers[GROUP_INDEX_HEADER]
                    assert isinstance(index, int), "as it was handed in"
                    if index in parts:
                        # A duplicate from a task that ran twice takes up the slot of a missing
                        # part, so drop it. If it is a redelivery after a reconnect, this ack has no
                        # effect.
                        await parts[index].ack()
                    parts[index] = part
                if len(parts.keys() | {own_index}) < size:
                    if own_index in parts:  # from an earlier run of this task
                        await parts[own_index].ack()
                    return False
                values = {**_decode_parts(app, parts), own_index: value}
                list_part_indexes = {
                    index for index, part in parts.items() if part.headers.get(MULTI_PART_HEADER)
                }
                if MULTI_PART_HEADER in request.headers:
                    list_part_indexes.add(own_index)
                await send(_plan_body(app, request, values, list_part_indexes))
        except NotFound:
            return True
        except AccessRefused:
            return False
        await channel.delete_queue(name)
    return True


def _decode_parts(app: App, parts: dict[int, Message]) -> dict[int, Any]:
    accept = serialization.content_types(app.conf.result_accept_content or app.conf.accept_content)
    return {
        index: serialization.decode(part.properties.content_type, part.body, accept)
        for index, part in parts.items()
    }


def _plan_body(
    app: App, request: Request, values: dict[int, Any], list_part_indexes: set[int]
) -> OutgoingBatch:
    """Return the messages that call the chord's body with the header's results.

    list_part_indexes: the indexes in `values` that hold several results, which are added one by
        one.
    """
    assert request.chord is not None
    batch = OutgoingBatch()
    inherited = {"root_id": request.root_id, "parent_id": request.id}
    body = signature(request.chord, app=app)
    results: list[Any] = []
    for index in sorted(values):
        results += values[index] if index in list_part_indexes else [values[index]]
    request.run_in_saved_context(plan_messages, batch, body, app, (results,), {}, inherited)
    return batch


async def fail_chord(
    transport: TrioTransport, group: str | None, on_first_failure: Callable[[], Awaitable[None]]
) -> None:
    """Abort a chord after a part has failed, by deleting its queue.

    on_first_failure: called only by the first part that fails, while it has the queue exclusively.
    """
    name = f"{CHORD_QUEUE_PREFIX}{group}"
    while True:
        async with transport.connection.channel() as channel:
            try:
                async with channel.consume(name, exclusive=True, prefetch=1):
                    await on_first_failure()
                    await channel.delete_queue(name)  # while we still consume it exclusively
            except NotFound:
                return  # another part has ended it
            except AccessRefused:
                await trio.sleep(RETRY_DELAY_S)
            else:
                return
