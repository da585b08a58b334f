"""The program's own parts of a worker: begun in their order, ended in the other one."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from leveret.client import AlreadySettled, ChannelClosed
from leveret.tasks import content
from leveret.tasks.bootsteps import Blueprint, ConsumerStep, Delivery
from leveret.tasks.endpoint.native import declare
from leveret.tasks.exceptions import ContentDisallowed, InvalidTaskError

from . import lanes

if TYPE_CHECKING:
    from leveret.client import Channel, Message
    from leveret.tasks.app import App
    from leveret.tasks.bootsteps import Consumer
    from leveret.tasks.routing import Queue

log = logging.getLogger("leveret.tasks.worker")

AGAIN_S: Final = 30.0
"""Before a queue is looked at again that exists otherwise."""


class Steps:
    """Those of one worker, which each of them gets."""

    def __init__(self, app: App, worker: object, options: Mapping[str, object]) -> None:
        self._blueprint = Blueprint({*app.steps["worker"], *app.steps["consumer"]})
        self._worker = worker
        self._options = options

    def start(self) -> list[Consumer]:
        """Begin all; return what they want to take."""
        self._blueprint.apply(self._worker, **self._options).start(self._worker)
        consumers: list[Consumer] = []
        for step in self._blueprint.order:
            if isinstance(step, ConsumerStep):
                consumers += step.get_consumers(None)
        return consumers

    def stop(self) -> None:
        """End those that have begun."""
        self._blueprint.stop(self._worker)


async def take(app: App, consumer: Consumer, channel: Channel) -> None:
    """Have callbacks take the messages of their queues, until cancelled."""
    async with trio.open_nursery() as nursery:
        for queue in consumer.queues:
            nursery.start_soon(_take, app, consumer, queue, channel)


def _payload(content_type: str | None, body: bytes, accept: frozenset[str]) -> object:
    """Decode a body. One without a content type that isn't JSON stays bytes, as in kombu."""
    try:
        return content.decode(content_type, body, accept)
    except (ContentDisallowed, InvalidTaskError):
        if content_type:
            raise
        return body


async def _take(app: App, consumer: Consumer, queue: Queue, channel: Channel) -> None:
    names = app.conf.accept_content if consumer.accept is None else consumer.accept
    accept = content.accepted(names)
    try:
        await declare(channel, queue)
    except ChannelClosed as error:
        log.error("cannot consume from queue %s: %s", queue.name, error)  # noqa: TRY400 - no bug
        await trio.sleep(AGAIN_S)
        raise
    async for message in channel.consume(queue.name, prefetch=consumer.prefetch_count):
        try:
            payload = _payload(message.properties.content_type, message.body, accept)
        except (ContentDisallowed, InvalidTaskError) as error:
            log.warning(
                "rejected a message, because its content cannot be read: %s",
                error,
                extra={"queue": queue.name},
            )
            await message.reject()
            continue
        await _hand_over(consumer, message, payload)


async def _hand_over(consumer: Consumer, message: Message, payload: object) -> None:
    delivery = Delivery(message, payload)
    try:
        for callback in consumer.callbacks:
            await lanes.in_thread(partial(callback, payload, delivery))
    except (Exception, SystemExit):
        # As a task's message that cannot be handled: tried once more, perhaps elsewhere.
        log.exception("a message callback in one of your ConsumerStep classes raised an exception")
        with suppress(AlreadySettled):
            await message.reject(requeue=not message.redelivered)
