"""The request with which a consumer says how a delivery has ended, for the broker and the client.

Spec: docs/reference/amqp.md, "Outcomes".
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, Any, Final, Literal

import msgspec

OUTCOME_QUEUE: Final = "amq.leveret.outcome"
"""The pseudo-queue that a consumer declares, with an `OutcomeRequest` as the arguments."""
DELAY_MAX_MS: Final = 10 * 365 * 86_400_000
ATTEMPTS_MAX: Final = 2**31 - 1
TEXT_LENGTH_MAX: Final = 1_000

ATTEMPTS_HEADER: Final = "x-leveret-attempts"
"""The header that counts the failed attempts to handle a message."""
ERROR_HEADER: Final = "x-leveret-error"
"""The header that holds the last error of a failed message."""
ORIGIN_QUEUE_HEADER: Final = "x-leveret-queue"
"""The header that names the queue in which a message has failed."""
EXCHANGE_HEADER: Final = "x-leveret-exchange"
ROUTING_KEY_HEADER: Final = "x-leveret-routing-key"
"""The header with the original routing key of a failed message."""
MOVED_HEADER: Final = "x-leveret-retry-queue"
"""Marks a retry that a client has published again, and names its queue."""
_DELIVERY_HEADERS: Final = frozenset(
    {"CC", "BCC", "x-delay", "x-group-first", MOVED_HEADER}
    | {"x-delivery-count", "x-fencing-token", "x-stream-offset"}
)

DeadLetter = Literal["instead", "also", "never"]
"""Whether a failed message goes to its queue's dead-letter exchange, rather than being kept."""
_Text = Annotated[str, msgspec.Meta(max_length=TEXT_LENGTH_MAX)]
_Name = Annotated[str, msgspec.Meta(max_length=255)]


class OutcomeRequest(msgspec.Struct, rename=lambda name: "x-" + name.replace("_", "-")):
    """The arguments of the request. The fields from `keep_in` on belong to "failed"."""

    delivery_tag: int
    outcome: Literal["retry", "replaced", "expired", "failed"]
    attempts: Annotated[int, msgspec.Meta(ge=0, le=ATTEMPTS_MAX)] = 0
    name: _Text = ""
    error: _Text = ""
    eta: Annotated[str, msgspec.Meta(pattern=r"\A[-+:.0-9TZ]{0,64}\Z")] = ""
    delay: Annotated[int, msgspec.Meta(ge=0, le=DELAY_MAX_MS)] = 0
    keep_in: _Name = ""
    headers: dict[str, Any] = {}
    dead_letter: DeadLetter = "instead"
    exchange: _Name = ""
    routing_key: _Name = ""

    def to_arguments(self) -> dict[str, Any]:
        """Return the table for queue.declare."""
        values = zip(self.__struct_encode_fields__, msgspec.structs.astuple(self), strict=True)
        return {name: value for name, value in values if value}


class Answer(IntEnum):
    """The message count in the reply. Unless it is `SETTLED`, the consumer keeps the delivery."""

    DECLINED = 0
    SETTLED = 1
    NO_QUEUE = 2


def headers_for_copy(headers: dict[str, Any]) -> dict[str, Any]:
    """Leave out the headers that would route or delay a copy, or describe only one delivery."""
    return {name: value for name, value in headers.items() if name not in _DELIVERY_HEADERS}
