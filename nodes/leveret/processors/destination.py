"""Where a processor publishes to. Pure."""

from __future__ import annotations

from leveret.amqp.fields import SHORTSTR_MAX
from leveret.amqp.properties import Properties

from .content import Outgoing, ProcessingFailed, Taken, header_of, outgoing
from .definition import Definition
from .expressions import Template


class Destination:
    """A queue, or an exchange with a key that may come from the message."""

    def __init__(self, definition: Definition) -> None:
        self.exchange = definition.dest_exchange or ""
        self._queue = definition.dest_queue
        key = definition.dest_exchange_key
        self._key = None if key is None else Template(key)

    def outgoing(
        self, taken: Taken, properties: Properties, body: bytes, queue: str | None = None
    ) -> Outgoing:
        """Return what is published for a message; `queue`: to that one instead.

        Raises:
            ProcessingFailed, ExpressionError: it cannot be.
        """
        if queue is not None:
            return outgoing("", queue, header_of(properties, len(body)), body)
        key = self.key(taken)
        return outgoing(self.exchange, key, header_of(properties, len(body)), body)

    def key(self, taken: Taken) -> str:
        """Return the routing key for a message.

        Raises:
            ProcessingFailed, ExpressionError: it has none.
        """
        if self._queue is not None:
            return self._queue
        if self._key is None:
            return taken.record.routing_key
        key = self._key.of(*taken.given(self._key))
        if len(key.encode("utf-8", "surrogateescape")) > SHORTSTR_MAX:
            raise ProcessingFailed(
                f"the routing key of the new message has more than {SHORTSTR_MAX} bytes"
            )
        return key
