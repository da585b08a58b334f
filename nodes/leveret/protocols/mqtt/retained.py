"""Retained messages: a queue of one message for each topic."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

import trio

from leveret.amqp.fields import encode_table
from leveret.broker.channels.operations import asking, naming, queues
from leveret.catalog.commands import Created, DeclareQueue, Deleted, Restored
from leveret.catalog.model import Queue

from .naming import retained_key, retained_queue
from .topics import TopicTree, is_plain, key_of_topic

if TYPE_CHECKING:
    from collections.abc import Iterable

    from leveret.broker.channels.state import ChannelState
    from leveret.broker.directory import Directory
    from leveret.catalog.commands import Event

AT_ONCE: Final = 256
"""Queues of retained messages that are looked at, or sent from, before others have a turn."""


class RetainedTopics:
    """Which topics have a retained message, as the catalog says; one for each node.

    A new subscriber wants those that its filter takes, and there may be many thousand queues.
    """

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._by_vhost: defaultdict[str, TopicTree] = defaultdict(TopicTree)
        directory.catalog.on_change(self._changed)
        self._read()

    def _read(self) -> None:
        self._by_vhost.clear()
        model = self._directory.catalog.model
        for vhost in model.vhosts():
            for queue in model.queues(vhost.name):
                self._changed(Created(queue))

    def _changed(self, event: Event) -> None:
        match event:
            case Created(Queue() as queue) if (key := retained_key(queue.name)) is not None:
                self._by_vhost[queue.vhost].add(key)
            case Deleted(Queue() as queue) if (key := retained_key(queue.name)) is not None:
                self._by_vhost[queue.vhost].discard(key)
            case Restored():
                self._read()

    async def find(self, vhost: str, pattern: str) -> list[bytes]:
        """Return the retained messages of the topics that `pattern` matches."""
        model = self._directory.catalog.model
        keys: Iterable[str] = (key_of_topic(pattern),) if is_plain(pattern) else ()
        found: list[Queue] = []
        for number, key in enumerate(keys or self._by_vhost[vhost].taken_by(pattern), 1):
            if not number % AT_ONCE:
                await trio.lowlevel.checkpoint()
            queue = model.queue(vhost, retained_queue(key))
            if queue is not None:
                found.append(queue)
        if not found:
            return []
        last = self._directory.last_messages
        return list((await last.of(found, within_s=asking.WITHIN_S)).values())


async def keep_retained(channel: ChannelState, key: str) -> None:
    """Make room for the retained message of a topic."""
    services = channel.services
    name = retained_queue(key)
    if services.catalog.model.queue(channel.vhost, name) is None:
        command = DeclareQueue(
            channel.vhost,
            name,
            True,
            False,
            False,
            # Policies for all queues may say otherwise.
            encode_table({"x-max-length": 1, "x-overflow": "drop-head"}),
            services.directory.node,
            services.directory.boot,
            0,
        )
        await asking.change(channel, command)


async def forget_retained(channel: ChannelState, key: str) -> None:
    """Keep no message for a topic any more."""
    queue = naming.queue_named(channel, retained_queue(key))
    if queue is not None:
        await channel.publishing.all_taken()
        await queues.delete_queue(channel, queue)
