"""Finds the messages of calls, and decides a call's state from its message and its last report."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Final, Literal

import msgspec
import trio

from leveret.actors import paced
from leveret.amqp import Properties
from leveret.amqp.errors import AmqpError
from leveret.broker.queues.actions.peek import PeekedMessage, PeekSequences
from leveret.catalog.model import Queue
from leveret.jobs.context import JobContext
from leveret.node.operations.cluster_wide import call_all_nodes
from leveret.node.operations.errors import OperationError
from leveret.node.operations.leaders import run_as_leader
from leveret.node.operations.operation import node_operation
from leveret.node.operations.permissions import may_use_queue
from leveret.task_protocol import states
from leveret.task_protocol.calls import REPR_LENGTH_MAX
from leveret.task_protocol.enqueued import shown_name_in
from leveret.task_protocol.failures import FAILED_QUEUE_PREFIX, FAILURE_HEADER
from leveret.task_protocol.histories.names import is_history_queue
from leveret.task_protocol.labels import Labels, labels_in
from leveret.task_protocol.outcomes import retry_count
from leveret.task_protocol.result_reader import Report

from .failure_records import FailedCall, read_failure

SEARCH_TIMEOUT_S: Final = 1.0
"""A long queue takes several searches. Each continues the queue's index."""
RPC_TIMEOUT_S: Final = 2.0
STEP_MESSAGES: Final = 100

Place = Literal["worker", "ready", "delayed", "failed", "dead letter"]
_PLACES: Final[tuple[Place, ...]] = "worker", "ready", "delayed", "failed", "dead letter"
"""If a call has several messages, the first of these places counts."""
_BETWEEN_ATTEMPTS: Final = frozenset({states.RETRY, states.SNOOZED})
_NOT_RUNNING: Final = _BETWEEN_ATTEMPTS | {states.PENDING, states.RECEIVED, states.FAILURE}


class CallMessage(msgspec.Struct, kw_only=True):
    """The message of a call. For a kept failed call, `queue` is the queue in which it failed."""

    id: str
    queue: str
    place: Place
    sequence: int = 0
    is_sent_again: bool = False
    """Whether it came back after a failure, or as a dead letter."""
    due_ms: int = 0
    call_number: int = 0
    """Tells apart the calls with one ID."""
    task: str = ""
    args: str = ""
    kwargs: str = ""
    retries: int = 0
    labels: Labels = {}
    history_queue: str = ""
    """Set if the call is a step of a run."""
    failure: FailedCall | None = None

    @property
    def is_live(self) -> bool:
        """Whether a worker has it, or will get it."""
        return self.place in {"worker", "ready", "delayed"}

    def precedes(self, call_number: int) -> bool:
        """Return whether it is of an earlier call with the same ID.

        Other clients number no calls, so their message counts for as long as it is live.
        """
        return self.call_number < call_number and (bool(self.call_number) or not self.is_live)


class FoundMessages(msgspec.Struct):
    """The result of a search. A missing message proves nothing unless it `is_complete`."""

    messages: list[CallMessage] = []
    is_complete: bool = False
    groups: list[int] = []
    """In one node's reply, the Raft groups whose queues it has searched."""

    def by_id(self) -> dict[str, CallMessage]:
        """Return the message that counts for each call."""
        ranked = sorted(self.messages, key=lambda message: -_PLACES.index(message.place))
        return {message.id: message for message in ranked}


def current_state(reported: str, message: CallMessage | None, *, is_running: bool) -> str:
    """Return a call's state. Its last report is outdated if the message has moved on since.

    is_running: whether a worker has just said that it runs the call.
    """
    if message is None or not message.is_live:
        return reported
    is_rerun = reported == states.FAILURE and message.is_sent_again
    if reported in states.READY_STATES and not is_rerun:
        return reported
    if message.place != "worker":
        return reported if reported in _BETWEEN_ATTEMPTS else states.PENDING
    if reported in _NOT_RUNNING:
        return states.STARTED if is_running else states.RECEIVED
    return reported


async def find_messages(
    context: JobContext, vhost: str, ids: Collection[str], *, details: bool = False
) -> FoundMessages:
    """Search the task queues that the user may read.

    details: also search the failed calls, and read the arguments.
    """
    found = FoundMessages(is_complete=True)
    if not ids:
        return found
    replies, _ = await call_all_nodes(
        context,
        find_local_messages,
        timeout_s=RPC_TIMEOUT_S,
        vhost=vhost,
        ids=list(ids),
        details=details,
    )
    unsearched = {group.group_id for group in context.groups if group.group_id}
    for reply in replies.values():
        found.is_complete &= reply.is_complete
        unsearched.difference_update(reply.groups)
        found.messages += [
            message
            async for message in paced(reply.messages)
            if await may_use_queue(context, vhost, message.queue, "read")
        ]
    found.is_complete &= not unsearched
    return found


@node_operation("node find_call_messages")
async def find_local_messages(
    context: JobContext, vhost: str, ids: list[str], *, details: bool
) -> FoundMessages:
    """Search the queues that this node leads."""
    services = context.services
    shards = services.logs.shards
    found = FoundMessages(groups=[number for number, shard in shards.items() if shard.is_leader])
    wanted = set(ids)
    with trio.move_on_after(SEARCH_TIMEOUT_S), suppress(OperationError):
        queues = await context.calls.find_queues(vhost, ids)
        if details:
            queues += await _failed_queues(context, vhost)
        async for queue in paced(queues):
            if queue.exclusive:  # Only its own connection may read it.
                continue
            sequences = await context.calls.find(queue, ids)
            is_kept = services.system_queues.get(queue.uid) == "failed"
            for start in range(0, len(sequences), STEP_MESSAGES):
                peek = PeekSequences(sequences[start : start + STEP_MESSAGES], body_bytes=0)
                async for peeked in paced(await run_as_leader(context, queue.uid, peek)):
                    with suppress(AmqpError):
                        message = _describe(peeked, queue, is_kept=is_kept, details=details)
                        if message is not None and message.id in wanted:
                            found.messages.append(message)
        found.is_complete = True
    return found


async def _failed_queues(context: JobContext, vhost: str) -> list[Queue]:
    services = context.services
    return [
        queue
        async for queue in paced(list(services.queues_without_histories.values()))
        if queue.vhost == vhost
        and services.system_queues.get(queue.uid) == "failed"
        and services.logs.is_leader_of(queue)
    ]


def _describe(
    peeked: PeekedMessage, queue: Queue, *, is_kept: bool, details: bool
) -> CallMessage | None:
    properties = Properties.decode(peeked.header)
    headers = properties.headers or {}
    if not headers.get("task") or peeked.place == "leaving":
        return None
    message = CallMessage(
        id=str(headers.get("id")),
        queue=queue.name,
        place="worker" if peeked.place == "unacknowledged" else peeked.place,
        sequence=peeked.sequence,
        is_sent_again=FAILURE_HEADER in headers or "x-death" in headers,
        due_ms=peeked.due_ms,
        call_number=Report.from_headers(headers).call_number,
    )
    is_elsewhere = headers.get("x-last-death-queue", queue.name) != queue.name
    if is_kept:
        message.place = "failed"
        message.queue = queue.name.removeprefix(FAILED_QUEUE_PREFIX)
        message.failure = read_failure(peeked.header)
    elif is_elsewhere and message.place == "ready":
        message.place = "dead letter"
    if details:
        message.task = shown_name_in(headers)[:REPR_LENGTH_MAX]
        message.args, message.kwargs = (
            str(headers.get(name) or "")[:REPR_LENGTH_MAX] for name in ("argsrepr", "kwargsrepr")
        )
        message.retries = retry_count(headers)
        message.labels = labels_in(headers)
        if is_history_queue(properties.reply_to or ""):
            message.history_queue = properties.reply_to or ""
    return message
