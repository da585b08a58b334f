"""The marker records in a history, which stand for the workers that have had the run.

An open run keeps one *shared* marker for all owners with the same `flow.version` calls. So if an
owner dies, the next one knows which code it had.

A stored history may also have other markers. Each was left by a worker that has died, and that was
no owner.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from leveret.task_protocol.histories.records import Record, StepRecord, WorkerMarker
from leveret.task_protocol.ids import new_id
from leveret.tasks.workflows import messages
from leveret.tasks.workflows.delivered import DeliveredRecord

CRASH_WINDOW_MS: Final = 600_000
"""The maximum age of a leftover marker record that counts as a worker crash. Older markers are
ignored, because nodes and networks fail occasionally."""


class Markers:
    """The markers in one run's history."""

    def __init__(self) -> None:
        self.own_id: str | None = None
        """The ID of the marker that this worker has written, or shares."""
        self._written_id: str | None = None
        self.delivered: dict[str, tuple[WorkerMarker, DeliveredRecord]] = {}

    def add(self, marker: WorkerMarker, delivery: DeliveredRecord) -> None:
        """Note a marker that the history's queue has delivered."""
        self.delivered[marker.id] = marker, delivery

    def create(self) -> Record:
        """Return a new marker for this worker to write."""
        id_ = new_id()
        self.own_id = id_
        self._written_id = id_
        return WorkerMarker(id_, is_shared=True)

    def for_release(self) -> list[Record]:
        """Return the marker, if any, that saves the next owner a sync if it is written now."""
        return [self.create()] if self.own_id is None else []

    def share(self, versions: str) -> bool:
        """Use the shared marker of workers with these versions. Return False if there is none."""
        shared = (one for one, _ in self.delivered.values() if one.is_shared)
        self.own_id = next((one.id for one in shared if one.versions == versions), None)
        return self.own_id is not None

    def of_lost_workers(self, *, has_owner_died: bool) -> list[Record]:
        """Return the markers of earlier workers that may have died."""
        return [
            one
            for one, _ in self.delivered.values()
            if one.id != self._written_id and (has_owner_died or not one.is_shared)
        ]

    def count_crashes(self, stored: Sequence[DeliveredRecord]) -> int:
        """Return how many workers that weren't owners have died since the run made progress."""
        recent = []
        count = 0
        for record, _ in reversed(stored):
            if record.epoch or (isinstance(record, StepRecord) and record.step_id):
                break
            if isinstance(record, WorkerMarker) and not record.is_shared:
                recent.append(record)
        else:  # the earliest marker says whether the run's first worker has died before it
            if recent and recent[-1].has_first_worker_died:
                count = 1
        lost = self.of_lost_workers(has_owner_died=False)
        since_ms = messages.now_ms() - CRASH_WINDOW_MS
        return count + sum(one in lost and one.at_ms > since_ms for one in recent)

    async def remove(self, *, is_run_open: bool) -> None:
        """Remove the markers, to show that this worker has released the run cleanly."""
        for id_, (_, delivery) in list(self.delivered.items()):
            if not (is_run_open and id_ == self.own_id):
                await delivery.ack()
