"""Stores the retained messages of each virtual host in a compacted stream, by routing key.

Before format 8, each topic has a *topic queue* of length one. Once the cluster has that format, the
stream's leader moves these messages to the stream. A topic's next message waits until its queue is
deleted, so that the old message can't replace it.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple
from weakref import WeakValueDictionary

import trio

from leveret.actors import paced, tell
from leveret.actors.pacing import Steps, run_at_once
from leveret.amqp.delivery import Record
from leveret.amqp.fields import encode_table
from leveret.amqp.system_queues import system_mark
from leveret.broker.arguments import decode_arguments
from leveret.broker.channels.in_process import InProcessChannel, run_channel
from leveret.broker.channels.operations.requests import REQUEST_TIMEOUT_S
from leveret.broker.publishing.publisher_sequence import PublisherSequence
from leveret.broker.queues.leader.stream_leader import StreamLeader
from leveret.broker.queues.messages import ResumeWork
from leveret.catalog.catalog import ChangeRefused
from leveret.catalog.commands import (
    Created,
    DeclareBuiltInQueue,
    DeclareQueue,
    Deleted,
    DeleteQueue,
)
from leveret.catalog.model import RETAINED_STREAM, CatalogModel, Queue
from leveret.storage import DamagedEntry
from leveret.transport import Format, NodeId, Peers, Requests, RequestType

from .key_index import KeyIndex
from .messages import parse_content_header
from .queue_names import retained_queue_name, retained_routing_key
from .reasons import MqttError, ReasonCode
from .retained_index import Page, RetainedIndex, encode_stream_record

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from leveret.amqp.fields import Value
    from leveret.broker.clients.services import BrokerServices
    from leveret.catalog.commands import Event

log = logging.getLogger(__name__)

MAINTENANCE_INTERVAL_S: Final = 1.0
POLL_INTERVAL_S: Final = 0.05
RETRY_DELAY_MAX_S: Final = 1.0
MIGRATION_BATCH_MAX: Final = 100

_STREAM_ARGUMENTS: Final[Mapping[str, Value]] = {
    "x-queue-type": "stream",
    "x-stream-compact": True,
    "x-stream-delete-retention": 10_000,
    **system_mark("retained"),
}
_TOPIC_QUEUE_ARGUMENTS: Final[Mapping[str, Value]] = {"x-max-length": 1, "x-overflow": "drop-head"}


class FindRetained(NamedTuple):
    """Asks the stream's leader for the messages that match a filter, from the key `start` on."""

    vhost: str
    key_pattern: str
    start: str


FIND_RETAINED: Final = RequestType[FindRetained, Page | None](
    "mqtt retained", ("find", FindRetained), ("found", Page | None)
)
"""The reply is None if the node can't read the stream now."""


class RetainedStore:
    """A node's access to retained messages. Nodes without MQTT need it too, to lead the streams."""

    def __init__(self, services: BrokerServices, links: Peers, nursery: trio.Nursery) -> None:
        self._services = services
        self._catalog = catalog = services.catalog
        self._nursery = nursery
        self._queue_keys: defaultdict[str, KeyIndex] = defaultdict(KeyIndex)
        """The keys that have a topic queue, by virtual host."""
        self._maintained_vhosts: set[str] = set()
        self._indexes: dict[str, RetainedIndex] = {}
        self._write_locks: WeakValueDictionary[tuple[str, str], trio.Lock] = WeakValueDictionary()
        self._requests = Requests(
            links, FIND_RETAINED, self._serve, node=services.node, id_prefix=f"{services.boot}."
        )
        catalog.on_change(self._on_catalog_changed)
        catalog.index_builders.append(self._prepare_rebuild)
        run_at_once(self._prepare_rebuild(catalog.model))()

    # Writing

    def is_ready(self, vhost: str, key: str) -> bool:
        """Return whether a topic's next message can go straight to the stream, without `put`."""
        lock = self._write_locks.get((vhost, key))
        return (
            self._stream(vhost) is not None
            and self._topic_queue(vhost, key) is None
            and (lock is None or not lock.locked())
        )

    async def put(self, vhost: str, key: str, record: bytes, deadline_ms: int) -> bool:
        """Replace a topic's message, or delete it if `record` is empty. Return False if refused.

        Raises:
            ChangeRefused, MqttError: the stream or topic queue can't be created.
        """
        lock = self._write_locks.setdefault((vhost, key), trio.Lock())
        async with lock, run_channel(InProcessChannel(self._services, vhost, "")) as channel:
            if not await self.ensure_stream(vhost):
                is_stored = True
                if Record(record).body_size:
                    await self._declare(vhost, retained_queue_name(key), _TOPIC_QUEUE_ARGUMENTS)
                    is_stored = await channel.store_as_node(retained_queue_name(key), [record])
                elif queue := self._topic_queue(vhost, key):
                    await self._delete(queue)
                # If the migration has begun meanwhile, it may have missed this message.
                await self._catalog.barrier(math.inf)
                if not await self.ensure_stream(vhost):
                    return is_stored
            while self._topic_queue(vhost, key):  # noqa: ASYNC110 - only during the migration
                await trio.sleep(POLL_INTERVAL_S)
            stored = encode_stream_record(key, record, deadline_ms)
            return await channel.store_as_node(RETAINED_STREAM, [stored])

    async def ensure_stream(self, vhost: str) -> bool:
        """Create the stream, unless it exists. Return False if the cluster's format is too old."""
        if not self._services.supports_format(Format.RETAINED_STREAM):
            return False
        await self._declare(vhost, RETAINED_STREAM, _STREAM_ARGUMENTS)
        return True

    async def _declare(self, vhost: str, name: str, arguments: Mapping[str, Value]) -> None:
        if self._catalog.model.queue(vhost, name) is None:
            node, boot, table = self._services.node, self._services.boot, encode_table(arguments)
            declare = DeclareBuiltInQueue if name == RETAINED_STREAM else DeclareQueue
            command = declare(vhost, name, True, False, False, table, node, boot, 0)
            await self._catalog.change(command, math.inf)

    async def _delete(self, queue: Queue) -> None:
        with suppress(ChangeRefused):  # It is already deleted.
            await self._catalog.change(DeleteQueue(queue.vhost, queue.name, queue.uid), math.inf)

    # Reading

    async def find_messages(self, vhost: str, key_pattern: str) -> list[bytes]:
        """Return the retained messages that match a filter.

        Raises:
            MqttError: the stream has no leader.
        """
        # The topic queues come first, so that a message is found even if it moves meanwhile.
        queues = {
            key: queue
            async for key, is_match in paced(self._queue_keys[vhost].search(key_pattern))
            if is_match and (queue := self._topic_queue(vhost, key))
        }
        last = await self._services.last_messages.read(queues.values(), within_s=REQUEST_TIMEOUT_S)
        found = {key: last[queue.uid] for key, queue in queues.items() if queue.uid in last}
        start = ""
        while True:
            records, start = await self._request_page(FindRetained(vhost, key_pattern, start))
            found |= records
            if not start:
                return list(found.values())

    async def _request_page(self, request: FindRetained) -> Page:
        delay_s = POLL_INTERVAL_S
        with trio.move_on_after(REQUEST_TIMEOUT_S):
            while stream := self._stream(request.vhost):
                shard = self._services.logs.shards[stream.shard]
                if page := await self._requests.ask_leader(shard, request):
                    return page
                await trio.sleep(delay_s)
                delay_s = min(2 * delay_s, RETRY_DELAY_MAX_S)
            return {}, ""
        raise unavailable_error()

    def _serve(
        self, _: NodeId, request: FindRetained, reply: Callable[[Page | None], None]
    ) -> None:
        self._start(self._answer, request, reply)

    async def _answer(self, request: FindRetained, reply: Callable[[Page | None], None]) -> None:
        vhost, page = request.vhost, None
        try:
            with trio.move_on_after(REQUEST_TIMEOUT_S), suppress(DamagedEntry):
                if stream := self._stream(vhost):
                    is_current = trio.Event()
                    self._services.logs.shards[stream.shard].barrier(is_current.set)
                    await is_current.wait()
                if index := self._index(vhost):
                    await index.update()
                    page = await index.read_page(request.key_pattern, request.start)
                    page = page if index is self._index(vhost) else None
        finally:
            reply(page)

    def _index(self, vhost: str) -> RetainedIndex | None:
        """Return the index of the stream, if this node leads it."""
        stream, index = self._stream(vhost), self._indexes.pop(vhost, None)
        if stream is None or not (shard := self._services.logs.shards[stream.shard]).is_leader:
            return None
        leader = self._services.directory.running_leader(stream.uid)
        if not isinstance(leader, StreamLeader):
            if actor := self._services.directory.queue(stream.uid):
                tell(actor, ResumeWork())
            return None
        if index is None or index.leader is not leader:
            index = RetainedIndex(leader, shard, self._services.now_ms)
        self._indexes[vhost] = index
        return index

    # Expiry and migration

    def _start(self, work: Callable[..., Awaitable[None]], *arguments: object) -> None:
        async def run() -> None:
            try:
                await work(*arguments)
            except Exception:
                log.exception(
                    "could not serve retained messages because of an error in Leveret; please "
                    "report the stack trace"
                )

        with suppress(RuntimeError):  # The node is stopping, and has closed the nursery.
            self._nursery.start_soon(run)

    def _start_maintenance(self, vhost: str) -> None:
        if vhost not in self._maintained_vhosts:
            self._maintained_vhosts.add(vhost)
            self._start(self._maintain, vhost)

    async def _maintain(self, vhost: str) -> None:
        while self._stream(vhost) or self._queue_keys[vhost]:
            await trio.sleep(MAINTENANCE_INTERVAL_S)
            with suppress(ChangeRefused, DamagedEntry):
                if (
                    self._queue_keys[vhost]
                    and await self.ensure_stream(vhost)
                    and self._index(vhost)
                ):
                    await self._migrate(vhost)
                if index := self._index(vhost):
                    await index.update()
        self._maintained_vhosts.remove(vhost)
        self._indexes.pop(vhost, None)

    async def _migrate(self, vhost: str) -> None:
        """Move the messages of the topic queues to the stream.

        Each is numbered with its queue's uid, so the stream ignores the late copy of a former
        leader. The numbers must ascend, because the stream forgets old gaps between them.
        """
        refused: list[Queue] = []

        async def move(queue: Queue, record: bytes | None) -> None:
            if record is not None:
                expires_s = parse_content_header(Record(record).header).expires_s
                deadline_ms = expires_s and (expires_s + 1) * 1000  # it was rounded down
                stored = encode_stream_record(_topic_key(queue), record, deadline_ms)
                sequence = PublisherSequence(RETAINED_STREAM, queue.uid - 1)
                if not await channel.store_as_node(RETAINED_STREAM, [stored], sequence=sequence):
                    refused.append(queue)
                    return
            await self._delete(queue)

        everything = list(self._catalog.model.queues(vhost))
        queues = [queue async for queue in paced(everything) if _topic_key(queue)]
        queues.sort(key=lambda queue: queue.uid)
        async with run_channel(InProcessChannel(self._services, vhost, "")) as channel:
            for at in range(0, len(queues), MIGRATION_BATCH_MAX):
                batch = queues[at : at + MIGRATION_BATCH_MAX]
                records = await self._services.last_messages.read(batch)
                async with trio.open_nursery() as nursery:
                    for queue in batch:
                        nursery.start_soon(move, queue, records.get(queue.uid))
                if refused:
                    return

    # The catalog

    def _stream(self, vhost: str) -> Queue | None:
        return self._catalog.model.queue(vhost, RETAINED_STREAM)

    def _topic_queue(self, vhost: str, key: str) -> Queue | None:
        if key not in self._queue_keys[vhost]:
            return None
        return self._catalog.model.queue(vhost, retained_queue_name(key))

    def _prepare_rebuild(self, model: CatalogModel) -> Steps[Callable[[], None]]:
        queue_keys: defaultdict[str, KeyIndex] = defaultdict(KeyIndex)
        for vhost in model.vhosts():
            for queue in model.queues(vhost.name):
                if key := _topic_key(queue):
                    queue_keys[vhost.name].add(key)
                elif queue.name == RETAINED_STREAM:
                    queue_keys.setdefault(vhost.name, KeyIndex())
                yield

        def rebuild() -> None:
            self._queue_keys = queue_keys
            for name in queue_keys:
                self._start_maintenance(name)

        return rebuild

    def _on_catalog_changed(self, event: Event) -> None:
        match event:
            case Created(Queue() as queue) if queue.name == RETAINED_STREAM:
                self._start_maintenance(queue.vhost)
            case Created(Queue() as queue) if key := _topic_key(queue):
                self._queue_keys[queue.vhost].add(key)
                self._start_maintenance(queue.vhost)
            case Deleted(Queue() as queue) if key := _topic_key(queue):
                self._queue_keys[queue.vhost].discard(key)


def _topic_key(queue: Queue) -> str:
    """Return the routing key of a topic queue, or "" for any other queue."""
    key = retained_routing_key(queue.name)
    is_ours = key and queue.shard and decode_arguments(queue.arguments).get("x-max-length") == 1
    return key if is_ours else ""


def unavailable_error() -> MqttError:
    """Return the error for a request that has waited too long for retained messages."""
    return MqttError(
        ReasonCode.SERVER_UNAVAILABLE,
        "retained messages are not available. Check with `leveret ctl cluster status` that a "
        "majority of the nodes is running",
    )
