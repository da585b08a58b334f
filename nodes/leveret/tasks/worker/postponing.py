"""Messages that the broker keeps until their time, since callers of Celery don't tell it to."""

from __future__ import annotations

import logging
from copy import copy
from typing import Final

from leveret.client import ClientError, Message
from leveret.tasks import message
from leveret.tasks.endpoint.native import TrioLink
from leveret.tasks.ids import new_id
from leveret.tasks.message import Request

from .finished import is_unique, number_of

log = logging.getLogger("leveret.tasks.worker")

LATER_S: Final = 5.0
LATER_MAX_S: Final = 600.0
"""When a task comes again for which too many wait here already: twice as late each time."""


def later_s(delivery: Message) -> float:
    """Return when a task should come again for which too many wait here."""
    return min(LATER_S * 2.0 ** min(_times(delivery), 10), LATER_MAX_S)


async def postpone(
    link: TrioLink, request: Request, delivery: Message, queue: str, left_s: float
) -> bool:
    """Have the broker keep a message for some seconds; whether it does."""
    if link.connection.guarantee != "exactly once":
        return False
    times = _times(delivery)
    properties = copy(delivery.properties)
    properties.headers = {
        **(properties.headers or {}),
        "x-delay": int(left_s * 1000),
        message.POSTPONED: times,
    }
    if request.delivery_info["redelivered"]:
        properties.headers[message.AGAIN] = True
    # Numbered: who is given the message again, since this worker dies here, sends the same.
    name = request.id if is_unique(request.id) else new_id()
    publisher = f"eta/{name}/{number_of(request)}", times
    try:
        async with link.connection.channel(publisher=publisher) as channel:
            await channel.publish(delivery.body, queue, properties=properties, mandatory=True)
    except ClientError as error:
        log.info(
            "could not postpone task %s through the broker, so this worker keeps the task until "
            "it is due. Reason: %s",
            request.id,
            error,
        )
        return False
    await delivery.ack()
    return True


def _times(delivery: Message) -> int:
    """Which time it is that the broker is to keep a message until later."""
    before = delivery.headers.get(message.POSTPONED)
    return before + 1 if isinstance(before, int) else 1
