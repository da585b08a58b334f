"""The marker records that workers and nodes of release 1.1.0 and earlier need.

They know no owners. Each worker but a run's first adds a marker, and removes it when it releases
the run. So a leftover marker shows them that a worker has died.

Owners learn that from the broker. But an older worker may follow an owner that has died, so an open
run keeps a *shared* marker. All owners with the same `flow.version` calls use it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from leveret.task_protocol.histories import records
from leveret.task_protocol.histories.records import Record
from leveret.task_protocol.ids import new_id
from leveret.tasks.workflows import messages
from leveret.tasks.workflows.delivered import DeliveredRecord

CRASH_WINDOW_MS: Final = 600_000
"""The maximum age of a leftover marker record that counts as a worker crash. Older markers are
ignored, because nodes and networks fail occasionally."""


class Markers:
    """The markers in one run's history. An owner's marker `is_shared`."""

    def __init__(self, *, is_shared: bool) -> None:
        self._is_shared = is_shared
        self.own_id: str | None = None
        """The ID of the marker that this worker has written, or shares."""
        self._written_id: str | None = None
        self.delivered: dict[str, DeliveredRecord] = {}

    def create(self, wakeups: Sequence[DeliveredRecord] = ()) -> Record:
        """Return a new marker for this worker to write."""
        name = records.SHARED_MARKER if self._is_shared else ""
        starts = (message for record, message in wakeups if record.kind == records.START)
        has_first_worker_died = any(message.redelivered for message in starts)
        id_ = new_id()
        self.own_id = id_
        self._written_id = id_
        return Record(records.WORKER_MARKER, id_, name=name, after=int(has_first_worker_died))

    def for_release(self) -> list[Record]:
        """Return the marker, if any, that saves the next owner a sync if it is written now."""
        if self._is_shared and self.own_id is None:
            return [self.create()]
        return []

    def share(self, versions: str) -> bool:
        """Use the shared marker of workers with these versions. Return False if there is none."""
        shared = (one for one, _ in self.delivered.values() if one.name == records.SHARED_MARKER)
        self.own_id = next((one.id for one in shared if one.versions == versions), None)
        return self.own_id is not None

    def of_lost_workers(self, *, has_owner_died: bool) -> list[Record]:
        """Return the markers of earlier workers that may have died."""
        return [
            one
            for one, _ in self.delivered.values()
            if one.id != self._written_id and (has_owner_died or one.name != records.SHARED_MARKER)
        ]

    def count_crashes(self, stored: Sequence[DeliveredRecord]) -> int:
        """Return how many workers that weren't owners have died since the run made progress."""
        recent = []
        count = 0
        for record, _ in reversed(stored):
            if record.epoch or record.place:
                break
            if record.kind == records.WORKER_MARKER and record.name != records.SHARED_MARKER:
                recent.append(record)
        else:  # the earliest marker says whether the run's first worker has died before it
            if recent and recent[-1].after:
                count = 1
        lost = self.of_lost_workers(has_owner_died=False)
        since_ms = messages.now_ms() - CRASH_WINDOW_MS
        return count + sum(one in lost and one.at_ms > since_ms for one in recent)

    async def remove(self, *, is_run_open: bool) -> None:
        """Remove the markers, to show that this worker has released the run cleanly."""
        for id_, marker in list(self.delivered.items()):
            if not (is_run_open and self._is_shared and id_ == self.own_id):
                await marker.ack()
