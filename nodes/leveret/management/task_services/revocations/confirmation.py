"""Decides when a revoked call may show REVOKED: once no worker can start it any more.

A worker applies an announcement before it acknowledges it, and starts calls without asking. So a
revocation is *confirmed* when each worker that has or may get the call has acknowledged it.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from itertools import islice
from typing import Final

import trio

from leveret.amqp.errors import AmqpError
from leveret.broker.channels.operations.requests import REQUEST_TIMEOUT_S
from leveret.broker.queues.messages import LocalConsumer
from leveret.extensions.revocations import KEYS_MAX
from leveret.management.operations.cluster_wide import call_all_nodes
from leveret.management.operations.context import NodeContext
from leveret.management.operations.operation import operation
from leveret.management.operations.table import OperationError
from leveret.task_protocol import states
from leveret.task_protocol.names import RESULT_STREAM, REVOCATION_STREAM
from leveret.task_protocol.results import STATE_HEADER

from .store import RevocationStore, read_newest
from .waiting_calls import FoundCalls, find_calls

WAIT_S: Final = 2.0
"""How long a caller waits for the workers. After that, the node waits in its place."""
POLL_MIN_S: Final = 0.001
POLL_MAX_S: Final = 0.05
RETRY_DELAY_S: Final = 1.0
UNCONFIRMED_MAX: Final = 100_000
"""For each virtual host. Further calls get their state from the worker that discards them."""
ANY_QUEUE: Final = 0
"""Stands for the queue of a call that has no message."""


async def find_unconfirmed(
    context: NodeContext, vhost: str, ids: Collection[str], found: FoundCalls
) -> list[str]:
    """Wait briefly for the workers, and return the announced calls that one might still start."""
    if not (ids and found.is_complete):
        return list(ids)
    queues = {id_: found.queues.get(id_, [ANY_QUEUE]) for id_ in ids}
    replies, _ = await call_all_nodes(
        context,
        find_uninformed_queues,
        timeout_s=WAIT_S + 1,
        vhost=vhost,
        end=await RevocationStore(context, vhost).end_of_announcements(),
        uids=list(set().union(*queues.values())),
    )
    if {context.rpc.node, *context.rpc.connected_peers} - replies.keys():
        return list(ids)
    uninformed = set().union(*replies.values())
    out_of_reach = {id_ for id_, node in found.holders if node not in replies}
    return [id_ for id_ in ids if id_ in out_of_reach or uninformed.intersection(queues[id_])]


@operation(name="node find_uninformed_queues")
async def find_uninformed_queues(
    context: NodeContext, vhost: str, end: int, uids: list[int]
) -> list[int]:
    """Return the queues with a worker on this node that lacks an announcement before `end`."""
    if (stream := context.catalog.model.queue(vhost, REVOCATION_STREAM)) is None:
        return uids
    consumers = context.directory.consumers
    # A worker that reads with a filter is starting, and has yet to load the stored revocations.
    readers = {
        reader for reader in consumers(stream.uid) if reader.stream and not reader.stream.filter
    }
    connections = {
        uid: {id(reader.connection) for reader in (readers if uid == ANY_QUEUE else consumers(uid))}
        for uid in uids
    }
    involved = set().union(*connections.values())
    behind = {reader for reader in readers if id(reader.connection) in involved}
    # A worker that has stopped responding holds up only one caller.
    missed = context.calls.missed_announcements[vhost] = {
        reader: sequence
        for reader, sequence in context.calls.missed_announcements.get(vhost, {}).items()
        if reader in readers and not _has_acknowledged(reader, sequence)
    }
    deadline, pause_s = trio.current_time() + WAIT_S, POLL_MIN_S
    while True:
        connected = behind.intersection(consumers(stream.uid))
        behind -= {reader for reader in connected if _has_acknowledged(reader, end)}
        if (behind & connected).issubset(missed) or trio.current_time() >= deadline:
            break
        await trio.sleep(pause_s)
        pause_s = min(1.5 * pause_s, POLL_MAX_S)
    context.calls.missed_announcements[vhost] |= dict.fromkeys(behind, end)
    uninformed = {id(reader.connection) for reader in behind}
    return [uid for uid in uids if connections[uid] & uninformed]


def _has_acknowledged(reader: LocalConsumer, end: int) -> bool:
    position = reader.stream
    if position is None or not position.is_resolved:
        return False
    return min([position.start[1], *reader.unacked_sequences()]) >= end


def confirm_later(context: NodeContext, vhost: str, ids: Collection[str]) -> None:
    """Leave the state of these calls to `report_when_confirmed`."""
    if ids:
        waiting = context.calls.unconfirmed.setdefault(vhost, set())
        waiting.update(islice(ids, max(UNCONFIRMED_MAX - len(waiting), 0)))
        context.calls.has_unconfirmed.set()


async def report_when_confirmed(context: NodeContext) -> None:
    """Store the state REVOKED for the calls whose callers have stopped waiting, until cancelled."""
    calls = context.calls
    while True:
        await calls.has_unconfirmed.wait()
        await trio.sleep(RETRY_DELAY_S)
        calls.has_unconfirmed = trio.Event()
        for vhost in list(calls.unconfirmed):
            ids = sorted(calls.unconfirmed.pop(vhost))
            for start in range(0, len(ids), KEYS_MAX):
                part = ids[start : start + KEYS_MAX]
                with suppress(OperationError, AmqpError), trio.move_on_after(REQUEST_TIMEOUT_S):
                    part = await _report_confirmed(context, vhost, part)
                if part:
                    confirm_later(context, vhost, part)
                    await trio.sleep(RETRY_DELAY_S)


async def _report_confirmed(context: NodeContext, vhost: str, ids: list[str]) -> list[str]:
    """Report the confirmed calls that haven't ended meanwhile, and return the unconfirmed ones."""
    if context.catalog.model.queue(vhost, REVOCATION_STREAM) is None:
        return []
    found = await find_calls(context, vhost, ids, "release")
    unconfirmed = await find_unconfirmed(context, vhost, ids, found)
    names = {id_: found.names.get(id_, "") for id_ in sorted({*ids} - {*unconfirmed})}
    for id_, state in (await read_newest(context, vhost, RESULT_STREAM, names)).items():
        if str((state.headers or {}).get(STATE_HEADER)) in states.READY_STATES:
            del names[id_]
    await RevocationStore(context, vhost).report(names)
    return unconfirmed
