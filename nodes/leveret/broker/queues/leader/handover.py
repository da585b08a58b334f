"""A handover: a waiting consumer gets a new message before the queue's log has applied it.

This is only for a consumer with `x-durability: written`, and only on a node that runs alone. The
consumer then works on the message while the node stores it.

The delivery needs the message's sequence number, which the log gives out later. With a wrong
number, the consumer's acknowledgement would remove another message. So there is a handover only if
the message is certain to get the queue's next number.

Spec: docs/decisions/0027-a-single-node-works-while-its-disk-does.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from leveret.broker.queues import protocol

if TYPE_CHECKING:
    from collections.abc import Mapping

    from leveret.broker.publishing.run import PublishRun
    from leveret.broker.queues.features import QueueFeatures
    from leveret.broker.queues.messages import LocalConsumer
    from leveret.broker.queues.replicated.state import QueueState
    from leveret.broker.queues.seams import QueueLog

    from .lead import Lead


def hand_over(
    run: PublishRun,
    lead: Lead,
    features: QueueFeatures,
    log: QueueLog,
    consumers: Mapping[int, LocalConsumer],
) -> protocol.Deliver | None:
    """Return the delivery of a single message that is submitted next; None if it has to wait."""
    state, dispatcher = lead.state, lead.dispatcher
    if run.has_lives or run.is_transfer or not features.is_simple:
        return None
    if state.is_paused or state.hold or lead.is_busy or not (log.is_next and _is_new(run, state)):
        return None
    consumer = dispatcher.next_in_turn()
    if consumer is None or consumer.no_ack:
        return None
    local = consumers.get(consumer.key[1])
    if local is None or local.durability.waits_for_sync:
        return None
    # A consumer may reject the message or leave, but the lead can't act on that yet.
    lead.chores.is_paused = True
    dispatcher.now_ms = log.now_ms()
    sequence = dispatcher.hand_next(consumer, len(run.records[0]))
    return protocol.Deliver(local.number, consumer.attachment, [sequence], [False], [*run.records])


def _is_new(run: PublishRun, state: QueueState) -> bool:
    """Whether the queue won't drop the message as a duplicate."""
    if run.numbering is None or state.publishers is None:
        return True
    return run.first_number >= state.publishers.stop(run.numbering.publisher)
