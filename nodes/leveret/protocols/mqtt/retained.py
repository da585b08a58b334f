"""Stores each topic's retained message in its own queue of length one."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from leveret.actors import paced
from leveret.actors.pacing import Steps, run_at_once
from leveret.amqp.fields import encode_table
from leveret.broker.channels.operations import names, queues, requests
from leveret.catalog.commands import Created, DeclareQueue, Deleted
from leveret.catalog.model import CatalogModel, Queue

from .queue_names import retained_queue_name, retained_routing_key
from .topics import TopicTree, has_no_wildcards, topic_to_routing_key

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from leveret.broker.channels.state import ChannelState
    from leveret.broker.directory import ActorDirectory
    from leveret.catalog.commands import Event


class RetainedTopics:
    """A node's index of the topics that have a retained message, built from the catalog.

    The index finds the topics that match a new subscription without scanning what may be many
    thousands of queues.
    """

    def __init__(self, directory: ActorDirectory) -> None:
        self._directory = directory
        self._by_vhost: defaultdict[str, TopicTree] = defaultdict(TopicTree)
        directory.catalog.on_change(self._on_catalog_changed)
        directory.catalog.index_builders.append(self._prepare_rebuild)
        run_at_once(self._prepare_rebuild(directory.catalog.model))()

    def _prepare_rebuild(self, model: CatalogModel) -> Steps[Callable[[], None]]:
        by_vhost: defaultdict[str, TopicTree] = defaultdict(TopicTree)
        for vhost in model.vhosts():
            for queue in model.queues(vhost.name):
                if (key := retained_routing_key(queue.name)) is not None:
                    by_vhost[vhost.name].add(key)
                yield

        def rebuild() -> None:
            self._by_vhost = by_vhost

        return rebuild

    def _on_catalog_changed(self, event: Event) -> None:
        match event:
            case Created(Queue() as queue) if (key := retained_routing_key(queue.name)) is not None:
                self._by_vhost[queue.vhost].add(key)
            case Deleted(Queue() as queue) if (key := retained_routing_key(queue.name)) is not None:
                self._by_vhost[queue.vhost].discard(key)

    async def find_messages(self, vhost: str, pattern: str) -> list[bytes]:
        """Return the retained messages of the topics that `pattern` matches."""
        model = self._directory.catalog.model
        keys: Iterable[str] = (topic_to_routing_key(pattern),) if has_no_wildcards(pattern) else ()
        matching_queues: list[Queue] = []
        async for key in paced(keys or self._by_vhost[vhost].iter_matching(pattern)):
            queue = model.queue(vhost, retained_queue_name(key))
            if queue is not None:
                matching_queues.append(queue)
        if not matching_queues:
            return []
        last = self._directory.last_messages
        return list(
            (await last.read(matching_queues, within_s=requests.REQUEST_TIMEOUT_S)).values()
        )


async def ensure_retained_queue(channel: ChannelState, key: str) -> None:
    """Create the queue for a topic's retained message, unless it exists."""
    services = channel.services
    name = retained_queue_name(key)
    if services.catalog.model.queue(channel.vhost, name) is None:
        command = DeclareQueue(
            channel.vhost,
            name,
            True,
            False,
            False,
            # Set the overflow explicitly, because a catch-all policy may set another.
            encode_table({"x-max-length": 1, "x-overflow": "drop-head"}),
            services.directory.node,
            services.directory.boot,
            0,
        )
        await requests.change_catalog(channel, command)


async def delete_retained_queue(channel: ChannelState, key: str) -> None:
    """Delete a topic's retained message, along with its queue."""
    queue = names.lookup_queue(channel, retained_queue_name(key))
    if queue is not None:
        await channel.publish_handler.wait_stored()
        await queues.delete_queue(channel, queue)
