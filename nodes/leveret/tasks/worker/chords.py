"""The values of a chord: who has the last one sends the body.

The chord's queue has room for all parts but one and refuses what is beyond, so the broker does the
counting: a part that is taken is just that, and the one that is refused is the last. Its worker
takes the others out, sends the body, and deletes the queue. It acknowledges its own task behind
that, so if it dies somebody else runs the task again and comes to the same point.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

import trio

from leveret.client import AccessRefused, NotFound, Properties, PublishRefused, Unroutable
from leveret.tasks import content
from leveret.tasks.calls.planning import PARTS, SEVERAL, plan
from leveret.tasks.endpoint.batch import Batch
from leveret.tasks.signature import signature

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from leveret.client import Message
    from leveret.tasks.app import App
    from leveret.tasks.endpoint.native import TrioLink
    from leveret.tasks.message import Request

    Send = Callable[[Batch], Awaitable[None]]

log = logging.getLogger("leveret.tasks.worker")

INDEX: Final = "index"
AGAIN_S: Final = 0.1
"""Before a part is offered again, when somebody else looks at the queue or the broker was away."""


async def hand_in(app: App, link: TrioLink, request: Request, value: object, send: Send) -> None:
    """Hand in the value of a part, and send the body by `send` if it is the last one."""
    assert request.chord is not None
    name = f"{PARTS}{request.group}"
    kind, encoding, body = content.encode(value, app.conf.result_serializer)
    properties = Properties(
        content_type=kind,
        content_encoding=encoding,
        delivery_mode=2,
        headers={INDEX: request.group_index, SEVERAL: SEVERAL in request.headers},
    )
    while True:
        try:
            await link.channel.publish(body, name, properties=properties, mandatory=True)
        except Unroutable:
            return  # the body was sent, or a part has failed
        except PublishRefused:
            if await _gather(app, link, request, value, send):
                return
            await trio.sleep(AGAIN_S)
        else:
            return


async def _gather(app: App, link: TrioLink, request: Request, value: object, send: Send) -> bool:
    """Send the body if all other parts are there; whether the chord is over."""
    assert request.chord is not None
    name = f"{PARTS}{request.group}"
    size = int(request.chord.get("chord_size") or 0)
    mine = request.group_index or 0
    held: dict[int, Message] = {}
    async with link.connection.channel() as channel:
        try:
            left = (await channel.declare_queue(name, passive=True)).message_count
            async with channel.consume(name, exclusive=True, prefetch=0) as deliveries:
                while left:
                    part = await anext(deliveries)
                    left -= 1
                    index = part.headers[INDEX]
                    assert isinstance(index, int), "as it was handed in"
                    if index in held:
                        # Of a task that ran twice; it keeps the place of one that is missing. Or
                        # the connection was lost: then this acknowledges nothing.
                        await held[index].ack()
                    held[index] = part
                if len(held.keys() | {mine}) < size:
                    if mine in held:  # of an earlier run of this task
                        await held[mine].ack()
                    return False
                values = {**_values(app, held), mine: value}
                several = {index for index, part in held.items() if part.headers.get(SEVERAL)}
                if SEVERAL in request.headers:
                    several.add(mine)
                await send(_body(app, request, values, several))
        except NotFound:
            return True
        except AccessRefused:
            return False
        await channel.delete_queue(name)
    return True


def _values(app: App, held: dict[int, Message]) -> dict[int, Any]:
    accept = content.accepted(app.conf.result_accept_content or app.conf.accept_content)
    return {
        index: content.decode(part.properties.content_type, part.body, accept)
        for index, part in held.items()
    }


def _body(app: App, request: Request, values: dict[int, Any], several: set[int]) -> Batch:
    """What the last part calls. several: the parts that have lists of values."""
    assert request.chord is not None
    batch = Batch()
    family = {"root_id": request.root_id, "parent_id": request.id}
    body = signature(request.chord, app=app)
    told: list[Any] = []
    for index in sorted(values):
        told += values[index] if index in several else [values[index]]
    request.as_the_task(plan, batch, body, app, (told,), {}, family)
    return batch


async def give_up(link: TrioLink, group: str | None, tell: Callable[[], Awaitable[None]]) -> None:
    """End the chord of a group of which a part failed: what comes later finds no queue.

    tell: called once, by whichever part is the first; nobody else ends the chord meanwhile.
    """
    name = f"{PARTS}{group}"
    while True:
        async with link.connection.channel() as channel:
            try:
                async with channel.consume(name, exclusive=True, prefetch=1):
                    await tell()
                    await channel.delete_queue(name)  # before another one may consume it
            except NotFound:
                return  # another part has ended it
            except AccessRefused:
                await trio.sleep(AGAIN_S)
            else:
                return
