"""What a channel tells others than its client: queues, who listens to events, the firehose."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from leveret.actors import tell
from leveret.amqp.fields import Long, Value
from leveret.broker.publishing.run import Origin
from leveret.broker.queues.messages import (
    Adjust,
    Annotate,
    Attach,
    Credit,
    Detach,
    GiveBack,
    Reject,
    Settle,
)

from .entries import ConsumerEntry
from .seams import Connection

ToQueue = Adjust | Annotate | Attach | Credit | Detach | Settle | Reject | GiveBack


def tell_queue(connection: Connection, uid: int, message: ToQueue) -> None:
    """Tell the actor of a queue, if that is there."""
    ref = connection.services.directory.queue(uid)
    if ref is not None:
        tell(ref, message)


def tell_of_consumer(
    connection: Connection,
    channel: int,
    key: Literal["consumer.created", "consumer.deleted"],
    entry: ConsumerEntry,
) -> None:
    """Tell of a consumer that its client knows of, or does not any more."""
    services = connection.services
    services.counters.consumers += 1 if key == "consumer.created" else -1
    news = services.directory.news
    if not news.is_heard:
        return
    consumer = entry.consumer
    queue = services.catalog.model.queue_by_uid(entry.uid)
    facts: dict[str, Value] = {
        "consumer_tag": consumer.tag or "",
        "queue": "" if queue is None else queue.name,
        "vhost": connection.session.vhost,
        "channel": connection.session.facts_of(channel)["pid"],
    }
    if key == "consumer.created":
        facts["exclusive"] = consumer.exclusive
        facts["ack_required"] = not entry.auto_ack
        facts["prefetch_count"] = Long(entry.own_prefetch)
    news.tell(key, facts)


def origin_of(connection: Connection, channel: int) -> Origin | None:
    """Return who the firehose is to say is behind a channel; None where nothing is traced."""
    session, firehose = connection.session, connection.services.directory.firehose
    if not firehose.traced or not firehose.is_open(session.vhost):
        return None
    return Origin(session.vhost, session.place, channel, session.user)


def trace(
    connection: Connection,
    channel: int,
    uid: int,
    records: Sequence[bytes | memoryview],
    redelivered: Sequence[bool],
) -> None:
    """Have the firehose copy what is delivered, where it is open."""
    origin = origin_of(connection, channel)
    if origin is not None:
        services = connection.services
        queue = services.catalog.model.queue_by_uid(uid)
        name = "" if queue is None else queue.name
        services.directory.firehose.delivered(origin, name, records, redelivered)
