"""Slows down the disks of `leveret.testing`."""

import math
from unittest.mock import patch

import trio

from leveret.testing import disk


def taking(sync_s):
    """Return a context manager, in which each sync of a new node's journal takes `sync_s`."""

    class SlowFile(disk._MemoryAppendFile):
        _synced_at_s = math.inf

        async def sync(self):
            await trio.sleep(sync_s)

        def start_sync(self):
            self._synced_at_s = trio.current_time() + sync_s
            return super().start_sync()

        async def wait_synced(self):
            await trio.lowlevel.checkpoint()
            while not self.poll_synced():
                if self._is_synced:
                    await trio.sleep_until(self._synced_at_s)
                else:
                    await self._sync_waiters.park()

        def poll_synced(self):
            return trio.current_time() >= self._synced_at_s and super().poll_synced()

    return patch.object(disk, "_MemoryAppendFile", SlowFile)
