"""Messages of a queue or a topic that become signals."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final, NamedTuple

import trio

from leveret.client import Message, MessageTooLarge, NotFound
from leveret.client.errors import is_passing
from leveret.histories import records
from leveret.histories.records import Record
from leveret.tasks.endpoint.native import TrioLink
from leveret.tasks.ids import new_id
from leveret.tasks.routing import Queue

from . import messages
from .errors import UnknownRun
from .writer import send

log = logging.getLogger("leveret.tasks.workflows")

PREFETCH: Final = 20
Translate = Callable[[Message], tuple[str | int, object] | None]
"""Returns the run's ID and the signal's payload, or None to skip the message."""


class Source(NamedTuple):
    """A queue whose messages become the signal `name`."""

    workflow: str
    queue: Queue
    name: str
    translate: Translate


async def forward(source: Source, serializer: str, link: TrioLink, stop: trio.Event) -> None:
    """Turn messages into signals, in their order, until the worker stops."""
    async with (
        link.connection.channel() as channel,
        channel.consume(source.queue.name, prefetch=PREFETCH) as deliveries,
        trio.open_nursery() as nursery,
    ):

        async def cancel_when_stopped() -> None:
            await stop.wait()
            await deliveries.cancel()  # the loop finishes its message, which would else come twice

        nursery.start_soon(cancel_when_stopped)
        async for message in deliveries:
            await _forward(message, source, serializer, link)


async def _forward(message: Message, source: Source, serializer: str, link: TrioLink) -> None:
    problem: Exception | None = None
    try:
        found = source.translate(message)
        if found is not None:
            id_, payload = found
            run = records.history(source.workflow, str(id_))
            # With the message's own ID, the run recognizes a message that is delivered twice.
            known = message.properties.message_id
            signal_id = records.key_of(source.queue.name, source.name, known) if known else new_id()
            signal = Record(records.SIGNAL, signal_id, name=source.name)
            messages.with_value(signal, payload, serializer)
    except Exception as error:  # noqa: BLE001 - the program's own
        found, problem = None, error
    if found is not None:
        try:
            async with link.connection.channel(confirms=False) as channel:
                await channel.declare_queue(run, passive=True)
            await send(link, messages.to_run(signal, run))
        except MessageTooLarge as error:
            problem = error
        except NotFound as error:
            if is_passing(error):
                raise
            problem = UnknownRun.named(run)
    if problem is None:
        await message.ack()
    else:
        log.warning(
            "rejected a message from the queue %s, because the workflow cannot use it: %r",
            source.queue.name,
            problem,
        )
        await message.reject()
