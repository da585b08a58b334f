"""Turns the messages of a queue or a topic into workflow signals."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from leveret.client import Channel, Message, MessageTooLarge, NotFound
from leveret.client.errors import is_transient
from leveret.task_protocol.histories import records
from leveret.task_protocol.histories.records import Record
from leveret.task_protocol.ids import new_id
from leveret.tasks.calls.outbox.starts import PendingStart
from leveret.tasks.endpoint.async_transport import AsyncTransport
from leveret.tasks.endpoint.failed_messages import give_up
from leveret.tasks.exceptions import OperationalError
from leveret.tasks.routing import Queue

from . import messages
from .errors import UnknownRun
from .writer import publish_confirmed

if TYPE_CHECKING:
    from leveret.tasks import App

log = logging.getLogger("leveret.tasks.workflows")

PREFETCH: Final = 20
MessageToSignal = Callable[[Message], tuple[str | int, object] | None]
"""A function that maps a message to (run ID, signal payload), or to None to skip the message."""


class SignalSource(NamedTuple):
    """A queue whose messages become the signal `name`."""

    workflow: str
    queue: Queue
    name: str
    translate: MessageToSignal


async def forward_as_signals(
    source: SignalSource, app: App, transport: AsyncTransport, stop: trio.Event
) -> None:
    """Turn messages into signals, in their order, until the worker stops."""
    async with (
        transport.connection.channel() as channel,
        channel.consume(source.queue.name, prefetch=PREFETCH) as deliveries,
        trio.open_nursery() as nursery,
    ):

        async def cancel_when_stopped() -> None:
            await stop.wait()
            # Cancel the consumer instead of the scope, so that the loop finishes its current
            # message and that message isn't redelivered.
            await deliveries.cancel()

        nursery.start_soon(cancel_when_stopped)
        async for message in deliveries:
            await _forward_message(channel, message, source, app, transport)


async def _forward_message(
    consuming: Channel,
    message: Message,
    source: SignalSource,
    app: App,
    transport: AsyncTransport,
) -> None:
    problem: Exception | None = None
    try:
        translated = source.translate(message)
        if translated is not None:
            id_, payload = translated
            run = records.checked_history_queue_name(source.workflow, str(id_))
            # With the message's own ID, the run recognizes a message that is delivered twice.
            message_id = message.properties.message_id
            signal_id = (
                records.idempotency_key(source.queue.name, source.name, message_id)
                if message_id
                else new_id()
            )
            signal = Record(records.SIGNAL, signal_id, name=source.name)
            messages.set_record_value(signal, payload, app.conf.task_serializer)
    except Exception as error:  # noqa: BLE001 - raised by the user's function
        translated = None
        problem = error
    if translated is not None:
        with suppress(OperationalError):  # if the run is unknown then, the message is kept
            await PendingStart(app, run).wait_async()
        try:
            async with transport.connection.channel(confirms=False) as channel:
                await channel.declare_queue(run, passive=True)
            await publish_confirmed(transport, messages.history_and_wakeup_message(signal, run))
        except MessageTooLarge as error:
            problem = error
        except NotFound as error:
            if is_transient(error):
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
        await give_up(consuming, source.queue.name, message, source.workflow, problem)
