"""Stream filtering, which gives a consumer only messages with certain filter values.

The values are in the header `x-stream-filter-value`, as a string or a list of strings. An empty
string counts as no value. RabbitMQ filters whole chunks and leaves the rest to its clients, but
here the filter is exact.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict, deque
from itertools import islice
from typing import Final

from leveret.amqp.delivery import Record
from leveret.amqp.errors import AmqpError
from leveret.amqp.properties import HEADERS, Properties, flags
from leveret.broker.queues.interfaces import EntryReader
from leveret.broker.queues.replicated.state import Location, QueueState
from leveret.storage import EntryView

FILTER_VALUE_HEADER: Final = "x-stream-filter-value"
_VALUE_HEADER_BYTES: Final = FILTER_VALUE_HEADER.encode()
CACHED_MESSAGES_MAX: Final = 4_096
"""The maximum number of messages whose filter values are cached.

The cache helps because all consumers at the end of a stream test the same messages."""
CACHED_CHARACTERS_MAX: Final = 256
"""A message's filter values are cached only if their total length is at most this."""
RUN_MESSAGES_MIN: Final = 32
"""From this length on, readers skip a run: consecutive messages with the same filter values."""
RUNS_MAX: Final = 4_096
SCAN_MESSAGES_MAX: Final = 2_000

ReaderFilter = tuple[frozenset[str], bool]
"""A `StreamFilter` whose test takes the same time for any number of values."""


class FilterValueCache:
    """Reads and caches the filter values of a stream's messages."""

    def __init__(self, log: EntryReader) -> None:
        self._log = log
        self._cache: OrderedDict[int, tuple[str, ...]] = OrderedDict()
        self._last_entry: tuple[int, EntryView] = (-1, memoryview(b""))
        """The log entry that was read last. One entry often holds many messages."""
        self._last_header = b""
        self._last_values: tuple[str, ...] = ()
        self._runs: deque[tuple[int, int]] = deque(maxlen=RUNS_MAX)
        """The start and stop of each long run before the newest."""
        self._run_start = self._run_stop = 0
        self._run_values: tuple[str, ...] = ()

    def matches(self, stream_filter: ReaderFilter, sequence: int, location: Location) -> bool:
        """Return whether a message passes a consumer's filter."""
        values = self._cache.get(sequence)
        if values is None:
            if self._last_entry[0] != location.entry:
                self._last_entry = location.entry, self._log.read(location.entry)
            data = self._last_entry[1][location.offset : location.offset + location.size]
            if (header := Record(data).header) != self._last_header:
                self._last_header, self._last_values = header, _values_in(header)
            values = self._last_values
            if sequence >= self._run_stop:
                if sequence > self._run_stop or values != self._run_values:
                    if self._run_stop - self._run_start >= RUN_MESSAGES_MIN:
                        self._runs.append((self._run_start, self._run_stop))
                    self._run_start, self._run_values = sequence, values
                self._run_stop = sequence + 1
            if len(values) <= 4 and sum(map(len, values)) <= CACHED_CHARACTERS_MAX:
                self._cache[sequence] = values
            if len(self._cache) > CACHED_MESSAGES_MAX:
                self._cache.popitem(last=False)
        if not values:
            return stream_filter[1]
        return not stream_filter[0].isdisjoint(values)

    def end_of_run(self, sequence: int) -> int:
        """Return the first later message that may have other filter values."""
        stop = self._run_stop
        if sequence < self._run_start:
            index = bisect_left(self._runs, (sequence + 1, 0))
            stop = self._runs[index - 1][1] if index else 0
        return max(stop, sequence + 1)

    def scan(self, state: QueueState) -> None:
        """Find the runs among the next messages, before a reader needs them."""
        for sequence, location in islice(state.live_from(self._run_stop), SCAN_MESSAGES_MAX):
            self.matches((frozenset(), False), sequence, location)
        self.release_entry()

    def release_entry(self) -> None:
        """Free the entry that was read last."""
        self._last_entry = -1, memoryview(b"")


def read_filter_values(data: memoryview) -> tuple[str, ...]:
    """Return the filter values of a stored message."""
    return _values_in(Record(data).header)


def _values_in(header: bytes) -> tuple[str, ...]:
    if not flags(header) & HEADERS or _VALUE_HEADER_BYTES not in header:
        return ()
    try:
        value = (Properties.decode(header).headers or {}).get(FILTER_VALUE_HEADER)
    except AmqpError:
        return ()
    values = value if isinstance(value, list) else [value]
    return tuple(one for one in values if one and isinstance(one, str))
