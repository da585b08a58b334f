"""What a consumer's outcome means for a message, also when it comes with a resumed link."""

from __future__ import annotations

from struct import Struct
from typing import TYPE_CHECKING, Final, NamedTuple

from leveret.amqp.fields import encode_table
from leveret.broker.channels.telling import tell_queue
from leveret.broker.queues.leader.annotations import ANNOTATIONS_BYTES_MAX
from leveret.broker.queues.messages import Attach, Reject, Settle

from .errors import INVALID_FIELD, RESOURCE_LIMIT, Failure
from .messages import headers_of_annotations
from .performatives import Accepted, Modified, Rejected, Released, known

if TYPE_CHECKING:
    from collections.abc import Mapping

    from leveret.broker.channels.entries import ConsumerEntry
    from leveret.broker.channels.seams import Connection
    from leveret.broker.channels.transaction import End

DELIVERY_TAG: Final = Struct(">IQQ")
"""The channel's delivery tag, which makes it unique; the uid of the queue; the message's number
there. So any node can tell which message a tag means, even after the connection has ended."""


class Outcome(NamedTuple):
    """What a queue does with a message."""

    end: End
    count_offset: int = 0
    """Corrects the delivery count, to which a queue adds each return and no rejection."""
    headers: bytes = encode_table({})
    """The annotations to add, as a table."""


RELEASED: Final = Outcome("requeue", -1)
FAILED: Final = Outcome("requeue")


def outcome_of(state: object) -> Outcome:
    """Return what the state of a delivery means.

    Raises:
        Failure: it is no outcome, or its annotations are invalid. This ends the session.
    """
    match state:
        case Accepted():
            return Outcome("ack")
        case Rejected():
            return Outcome("reject", 1)
        case Released():
            return RELEASED
        case Modified():
            headers, failures = (
                _table(state.message_annotations or {}),
                int(bool(state.delivery_failed)),
            )
            if state.undeliverable_here:
                return Outcome("reject", failures, headers)
            return Outcome("requeue", failures - 1, headers)
    raise Failure(
        INVALID_FIELD, f"Unrecognised state in DISPOSITION: {state!r:.300}", scope="session"
    )


def _table(annotations: Mapping[object, object]) -> bytes:
    try:
        table = encode_table(headers_of_annotations(annotations))
    except Failure as failure:
        raise failure.ending("session") from None
    except (TypeError, ValueError) as error:
        raise Failure(INVALID_FIELD, str(error), scope="session") from None
    if len(table) > ANNOTATIONS_BYTES_MAX:
        detail = f"the annotations of an outcome have more than {ANNOTATIONS_BYTES_MAX} bytes"
        raise Failure(RESOURCE_LIMIT, detail, scope="session")
    return table


def resume(
    connection: Connection, entry: ConsumerEntry, unsettled: Mapping[object, object]
) -> None:
    """Carry out the outcomes that a client couldn't report before its link broke.

    The queue has taken these messages back. Without a final outcome, they are delivered again.
    """
    accepted: list[int] = []
    rejected: list[int] = []
    for tag, state in unsettled.items():
        if isinstance(tag, bytes) and len(tag) == DELIVERY_TAG.size:
            _, uid, sequence = DELIVERY_TAG.unpack(tag)
            try:
                final = known(state) if uid == entry.uid else None
            except Failure:
                continue  # a malformed state is no outcome
            match final:
                case Accepted():
                    accepted.append(sequence)
                case Rejected() | Modified(undeliverable_here=True):
                    rejected.append(sequence)
    if accepted or rejected:
        # The consumer claims them first, so that nobody gets them while the log is being written.
        tell_queue(connection, entry.uid, Attach(entry.consumer, accepted + rejected, again=True))
        tell_queue(connection, entry.uid, Settle(accepted))
        tell_queue(connection, entry.uid, Reject(entry.consumer, rejected))
