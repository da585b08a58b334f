"""Finds the messages of revoked calls, and takes them out of the way of new calls.

A call that is missed here still doesn't start, because its revocation is stored.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Final, Literal

import msgspec
import trio

from leveret.actors import paced
from leveret.amqp import Properties
from leveret.amqp.errors import AmqpError
from leveret.broker.arguments import decode_arguments
from leveret.broker.queues.actions.move import (
    DestinationGone,
    MoveInterrupted,
    MoveMessages,
    MoveSelection,
)
from leveret.broker.queues.actions.operator_actions import DiscardMessages, LeaderBusy
from leveret.broker.queues.actions.peek import PeekedMessage, PeekSequences
from leveret.broker.queues.group_headers import FIRST_HEADER
from leveret.catalog.catalog import CatalogTimeout, ChangeRefused
from leveret.catalog.commands import DeleteQueue
from leveret.catalog.model import Queue
from leveret.management.operations.call_index import keys_of
from leveret.management.operations.cluster_wide import call_all_nodes
from leveret.management.operations.context import NodeContext
from leveret.management.operations.operation import operation
from leveret.management.operations.queues.leaders import run_as_leader
from leveret.management.operations.table import OperationError
from leveret.management.operations.task_index import task_queues
from leveret.task_protocol.locks import KEY_HEADER, OWNER_ARGUMENT, owner_hash
from leveret.task_protocol.names import KEY_QUEUE_PREFIX, RESULT_STREAM

from .store import RevocationStore, catch_up

SEARCH_TIMEOUT_S: Final = 3.0
RPC_TIMEOUT_S: Final = 4.0
STEP_MESSAGES: Final = 250
BODY_BYTES_MAX: Final = 1 << 16
"""A longer body isn't decoded, so its call is left to a worker."""

Mode = Literal["find", "release"]
"""With "release", a search also frees what the calls hold."""


class FoundCalls(msgspec.Struct):
    """The outcome of a search."""

    names: dict[str, str] = {}
    """The task's name, by the ID of each call that had a message."""
    has_held_locks: bool = False
    """Whether a worker has a call whose unique key isn't free yet."""
    is_complete: bool = False
    groups: list[int] = []
    """In one node's reply, the Raft groups whose queues it has searched."""

    @property
    def is_released(self) -> bool:
        """Whether the calls are known to be out of the way."""
        return self.is_complete and not self.has_held_locks


async def find_calls(
    context: NodeContext, vhost: str, keys: Collection[str], mode: Mode
) -> FoundCalls:
    """Search all task queues for the calls with these keys."""
    found = FoundCalls(is_complete=True)
    if not keys:
        return found
    replies, _ = await call_all_nodes(
        context,
        find_local_calls,
        timeout_s=RPC_TIMEOUT_S,
        vhost=vhost,
        keys=list(keys),
        mode=mode,
    )
    unsearched = {group.group_id for group in context.groups if group.group_id}
    for reply in replies.values():
        found.names |= reply.names
        found.has_held_locks |= reply.has_held_locks
        found.is_complete &= reply.is_complete
        unsearched.difference_update(reply.groups)
    found.is_complete &= not unsearched
    return found


@operation(name="node find_calls")
async def find_local_calls(
    context: NodeContext, vhost: str, keys: list[str], mode: Mode
) -> FoundCalls:
    """Search the task queues that this node leads."""
    shards = context.services.logs.shards
    found = FoundCalls(groups=[number for number, shard in shards.items() if shard.is_leader])
    context.calls.drop_outdated()
    failures = 0
    with trio.move_on_after(SEARCH_TIMEOUT_S):
        for group in found.groups if mode == "find" else ():  # an absence must be certain
            await catch_up(context, group)
        async for queue in paced(task_queues(context.services, vhost)):
            try:
                await _QueueSearch(context, queue, set(keys), found).run(mode)
            except (OperationError, LeaderBusy, MoveInterrupted, DestinationGone):
                failures += 1
        found.is_complete = not failures and all(shards[group].is_leader for group in found.groups)
    return found


class _QueueSearch:
    """Searches one queue, and adds to `found`."""

    def __init__(
        self, context: NodeContext, queue: Queue, keys: set[str], found: FoundCalls
    ) -> None:
        self._context = context
        self._queue = queue
        self._keys = keys
        self._found = found
        features = context.services.queue_features(queue)
        self._is_limited = (features.max_length, features.max_length_bytes) != (None, None)

    async def run(self, mode: Mode) -> None:
        sequences = await self._context.calls.find(self._queue, self._keys)
        body_bytes = BODY_BYTES_MAX if self._is_limited else 0
        for start in range(0, len(sequences), STEP_MESSAGES):
            peek = PeekSequences(sequences[start : start + STEP_MESSAGES], body_bytes)
            messages = await run_as_leader(self._context, self._queue.uid, peek)
            calls = []
            async for message in paced(messages):
                with suppress(AmqpError):
                    call = _Call(message)
                    if call.name and self._keys.intersection(call.keys):
                        self._found.names[call.id] = call.name
                        calls.append(call)
            if mode == "release":
                await self._release(calls)

    async def _release(self, calls: list[_Call]) -> None:
        context, uid = self._context, self._queue.uid
        to_remove: list[_Call] = []
        to_deliver: list[int] = []
        async with trio.open_nursery() as nursery:
            for call in calls:
                message, lock = call.message, self._lock_of(call)
                if message.place not in {"ready", "delayed"}:  # it may be running
                    self._found.has_held_locks |= lock is not None
                    continue
                if lock is not None:
                    nursery.start_soon(self._delete_lock, lock)
                # A worker reports the call's end, so its message stays unless it takes up room.
                if self._is_limited and not call.needs_worker():
                    to_remove.append(call)
                elif message.place == "delayed" and (
                    not self._is_limited or call.headers.get(FIRST_HEADER)
                ):
                    to_deliver.append(message.sequence)
        if to_remove:
            store = RevocationStore(context, self._queue.vhost)
            await store.report({call.id: call.name for call in to_remove if call.reply_to})
            discard = DiscardMessages([call.message.sequence for call in to_remove])
            async with context.calls.change_lock:
                await run_as_leader(context, uid, discard)
        while to_deliver:
            # The ETA stays, for a worker that doesn't know of the revocation.
            selection = MoveSelection(to_deliver, keeps_eta=True)
            move = MoveMessages(uid, len(to_deliver), selection, random_bytes=context.random_bytes)
            async with context.calls.change_lock:
                moved = await run_as_leader(context, uid, move)
            to_deliver = to_deliver[moved.messages :] if moved.messages else []

    def _lock_of(self, call: _Call) -> Queue | None:
        """Return the queue of a call's unique key, unless another call holds the key."""
        name = str(call.headers.get(KEY_HEADER))
        lock = self._context.catalog.model.queue(self._queue.vhost, name)
        if lock is None or not name.startswith(KEY_QUEUE_PREFIX):
            return None
        owner = decode_arguments(lock.arguments).get(OWNER_ARGUMENT)
        return lock if owner == owner_hash(call.id) else None

    async def _delete_lock(self, lock: Queue) -> None:
        try:
            command = DeleteQueue(lock.vhost, lock.name, lock.uid)
            await self._context.catalog.change(command, SEARCH_TIMEOUT_S)
        except (CatalogTimeout, ChangeRefused):
            self._found.has_held_locks = True


class _Call:
    def __init__(self, message: PeekedMessage) -> None:
        self.message = message
        self.keys = keys_of(message.header)
        self.id = self.keys[0]
        properties = Properties.decode(message.header)
        self.reply_to = properties.reply_to or ""
        self.headers = properties.headers or {}
        is_own_id = self.headers.get("id") == self.id  # a caller can choose the correlation ID
        self.name = str(self.headers.get("task") or "") if is_own_id else ""

    def needs_worker(self) -> bool:
        """Return whether a chain, a chord, a run or a caller may wait for a worker's report."""
        if self.reply_to not in {"", RESULT_STREAM}:
            return True
        try:
            _, _, following = msgspec.json.decode(self.message.body)
            return bool(following["chain"] or following["chord"])
        except (ValueError, TypeError, LookupError, RecursionError):
            return True
