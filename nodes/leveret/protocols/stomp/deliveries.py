"""What is written of messages for one subscription."""

from __future__ import annotations

from collections import deque
from typing import Final

from leveret.amqp.delivery import Record, places_of
from leveret.amqp.events import split_route

from .codec import escape
from .destinations import destination_of
from .headers import lines_of

ROUTES_MAX: Final = 1_024
"""Routes of which a subscription remembers how they are written; then it begins anew."""

_REDELIVERED: Final = (b"\nredelivered:false\n", b"\nredelivered:true\n")


class MessageEncoder:
    """Writes MESSAGE frames; in the place of AMQP's `DeliverEncoder`."""

    def __init__(
        self,
        subscription_id: str | None,
        message_id: str,
        *,
        version: str,
        has_ack: bool,
        unsettled: deque[int] | None,
    ) -> None:
        """subscription_id: as the client named it, if it did.

        message_id: how those of its messages begin; their delivery tags follow.
        has_ack: they have a header `ack`, which is the same. unsettled: takes their delivery tags.
        """
        subscription = ""
        if subscription_id is not None:
            subscription = f"subscription:{escape(subscription_id, version)}\n"
        self._subscription = subscription
        self._version = version
        self._message_id = _encode(escape(message_id, version))
        self._ack = b"ack:" + self._message_id if has_ack else b""
        self._unsettled = unsettled
        self._heads: dict[bytes, bytes] = {}
        """By route, all that comes before the message's own number."""

    def append(
        self,
        out: list[bytes | memoryview],
        delivery_tag: int,
        redelivered: bool,  # noqa: FBT001 - positional for speed: called once a delivery
        record: bytes | memoryview,
        frame_max: int,
    ) -> None:
        """Append the frame that delivers `record` to `out`."""
        if type(record) is not bytes:
            record = bytes(record)
        header_at, body_at = places_of(record)
        route = record[2 : header_at - 4]
        head = self._heads.get(route)
        if head is None:
            head = self._find(route)
        number = b"%d" % delivery_tag
        if self._unsettled is not None:
            self._unsettled.append(delivery_tag)
        out += (head, number, _REDELIVERED[redelivered])
        if self._ack:
            out += (self._ack, number, b"\n")
        size = len(record) - body_at
        out += (
            lines_of(record[header_at:body_at], self._version),
            b"content-length:%d\n\n" % size if size else b"\n",
            record[body_at:],
            b"\0\n",
        )

    def append_changed(
        self,
        out: list[bytes | memoryview],
        delivery_tag: int,
        record: Record,
        header: bytes,
        frame_max: int,
    ) -> None:
        """As `append`, with another content header payload."""
        self.append(out, delivery_tag, False, record.with_other(header), frame_max)

    def _find(self, route: bytes) -> bytes:
        if len(self._heads) >= ROUTES_MAX:
            self._heads.clear()
        destination = escape(destination_of(*split_route(route)), self._version)
        head = _encode(f"MESSAGE\n{self._subscription}destination:{destination}\nmessage-id:")
        self._heads[route] = head = head + self._message_id
        return head


def _encode(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")
