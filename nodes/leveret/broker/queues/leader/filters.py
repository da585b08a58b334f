"""What consumers of a stream want of it: the messages of some filter values.

The values are in a message's header `x-stream-filter-value`, a text or a list of texts. An empty
text counts as no value. RabbitMQ leaves out whole chunks, and its clients what else came; here a
consumer gets just what it wants.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from leveret.amqp.delivery import Record
from leveret.amqp.errors import AmqpError
from leveret.amqp.properties import HEADERS, Properties, flags
from leveret.broker.queues.replicated.state import Location
from leveret.broker.queues.seams import Entries
from leveret.broker.stream_arguments import Filter

VALUE_HEADER: Final = "x-stream-filter-value"
_OCTETS: Final = VALUE_HEADER.encode()
KEPT_MAX: Final = 4_096
"""Messages whose values are remembered: consumers that are up to date ask for the same ones."""
KEPT_CHARACTERS_MAX: Final = 256
"""Of the values of one message; longer ones are parsed each time."""


class FilterValues:
    """The filter values of a stream's messages, read when a consumer asks for them."""

    def __init__(self, log: Entries) -> None:
        self._log = log
        self._known: OrderedDict[int, tuple[str, ...]] = OrderedDict()
        self._entry: tuple[int, memoryview] = (-1, memoryview(b""))
        """The one that was read last: many messages come in one."""

    def wants(self, wanted: Filter, sequence: int, location: Location) -> bool:
        """Say whether a consumer wants a message."""
        values = self._known.get(sequence)
        if values is None:
            if self._entry[0] != location.entry:
                self._entry = location.entry, self._log.read(location.entry)
            octets = self._entry[1][location.offset : location.offset + location.size]
            values = values_of(octets)
            if len(values) <= 4 and sum(map(len, values)) <= KEPT_CHARACTERS_MAX:
                self._known[sequence] = values
            if len(self._known) > KEPT_MAX:
                self._known.popitem(last=False)
        if not values:
            return wanted[1]
        if len(values) > 1:
            return not set(values).isdisjoint(wanted[0])
        return values[0] in wanted[0]

    def forget(self) -> None:
        """Free the entry that was read last."""
        self._entry = -1, memoryview(b"")


def values_of(octets: memoryview) -> tuple[str, ...]:
    """Return the filter values of a stored message."""
    header = Record(octets).header
    if not flags(header) & HEADERS or _OCTETS not in header:
        return ()
    try:
        value = (Properties.decode(header).headers or {}).get(VALUE_HEADER)
    except AmqpError:
        return ()
    values = value if isinstance(value, list) else [value]
    return tuple(one for one in values if one and isinstance(one, str))
