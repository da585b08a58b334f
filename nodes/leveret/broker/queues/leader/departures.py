"""Reports the messages that a leader takes out of its queue to the recorder."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from leveret.broker.queues.replicated.state import QueueState
from leveret.broker.queues.seams import QueueLog, read_record
from leveret.broker.tracing.archive import Kind
from leveret.broker.tracing.recorder import Recorder
from leveret.storage import DamagedEntry


class Departure:
    """Messages that are about to leave. They are read now, because the log will forget them."""

    def __init__(
        self, state: QueueState, log: QueueLog, recorder: Recorder, sequences: Iterable[int]
    ) -> None:
        self._uid = state.uid
        self._recorder = recorder
        self._records: dict[int, memoryview] = {}
        for sequence in () if state.uid in recorder.quiet else sequences:
            if recorder.reads_left <= 0:
                break
            location = state.locate(sequence)
            if location is not None:
                try:
                    record = read_record(log, location)
                except DamagedEntry:
                    continue
                if not self._records and not recorder.wants(state.uid, record):
                    break
                self._records[sequence] = record
                # A large message counts as several, because it takes longer to read.
                recorder.read(1 + (location.size >> 14))

    def report(self, kind: Kind, *details: str, without: Collection[int] = ()) -> None:
        """Report that the messages have left, except for some."""
        records = [one for sequence, one in self._records.items() if sequence not in without]
        if records:
            self._recorder.left(self._uid, kind, records, *details)
