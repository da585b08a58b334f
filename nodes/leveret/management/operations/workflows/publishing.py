"""Publishes workflow records from a node, as a client program would."""

from __future__ import annotations

from collections.abc import Iterable

import trio

from leveret.actors import Actor, supervise, tell
from leveret.amqp.delivery import encode_record, encode_route
from leveret.broker.publishing.batch import PublishBatch
from leveret.histories.records import Record
from leveret.management.operations.context import NodeContext
from leveret.management.operations.table import OperationError


class _ConfirmReceiver(Actor[object]):
    """A stand-in for a publisher connection that waits for the publish to complete."""

    def __init__(self, completed: trio.Event) -> None:
        self._completed = completed

    def receive(self, message: object) -> None:
        """Signal that the batch has completed."""
        self._completed.set()


async def publish_records(
    context: NodeContext, vhost: str, published: Iterable[Record], queue: str, *cc: str
) -> None:
    """Store records in `queue` and in the queues `cc`.

    Raises:
        OperationError: the broker didn't store them.
    """
    if context.alarms.reason is not None:
        raise OperationError(
            "unavailable",
            "the request cannot be sent, because an alarm is blocking all publishers: "
            f"{context.alarms.reason}",
        )
    completed, exchange = trio.Event(), context.directory.exchange(vhost, "")
    async with supervise() as supervisor:
        batch = PublishBatch(
            connection=supervisor.spawn(lambda: _ConfirmReceiver(completed), "a message for a run"),
            channel=0,
            epoch=0,
            exchange="",
            routing_key=queue,
            mandatory=False,
            first_confirm=1,
        )
        for record in published:
            header = record.properties(context.directory.now_ms()).encode(len(record.body))
            batch.records.append(encode_record(encode_route("", queue), header, record.body))
        batch.size_bytes, batch.cc_keys, batch.is_sent = sum(map(len, batch.records)), cc, True
        if exchange is None or not tell(exchange, batch):
            batch.reject()
        await completed.wait()
    if batch.is_refused or batch.is_dropped:
        raise OperationError(
            "unavailable",
            "the broker could not store your request for this workflow run; try again",
        )
