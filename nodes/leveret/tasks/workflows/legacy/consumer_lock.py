"""The lock on a run below format 9, where a queue has no owner.

The exclusive consumer is the only lock, and a reconnect loses it. The broker counts neither records
nor takeovers, so the worker finds both through `markers.py`.
"""

from __future__ import annotations

from leveret.client import Claim
from leveret.task_protocol.histories.records import Record
from leveret.tasks.workflows.lock import RunLock, WriteRecord


class ConsumerLock(RunLock):
    """A lock that lasts as long as its channel."""

    is_exact = False
    task_owner = None
    record_count = 0
    takeovers = 0
    recent_takeovers = 0

    def _new_owner_name(self) -> str:
        return ""

    @property
    def record_owner(self) -> Claim | None:
        """A claim that yields to any later owner, because the format may be raised meanwhile."""
        if self.first_delivery is None:
            return None
        return Claim(self._run, "", "", self.first_delivery)

    @property
    def is_lost(self) -> bool:
        return not self.is_held

    async def write_fenced(self, record: Record, write: WriteRecord) -> None:
        """Publish without a confirm, because `write` would send it again after a reconnect."""
        self.try_publish(record.body, self._run, record.properties(record.at_ms))

    def release(self) -> None:
        """Do nothing, because closing the channel frees the run."""
