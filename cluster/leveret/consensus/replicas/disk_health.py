"""Notices that this node's disk hangs or crawls, and keeps what other nodes report about theirs.

Syncs are timed in ticks of the event loop, not by the clock, so a process that is busy or paused
doesn't blame its disk. Reads and writes that block the loop are timed by the disk itself.
"""

from __future__ import annotations

import logging
from collections import deque
from typing import Final

from leveret.storage import Journal
from leveret.transport import NodeId, Peers

log = logging.getLogger(__name__)

CHANNEL: Final = "disk health"

HANG_S: Final = 1.0
CRAWL_S: Final = 0.3
"""A disk is slow once the recent syncs that took `CRAWL_S` or more add up to `HANG_S`."""
NOTABLE_S: Final = 0.2
"""Shorter syncs count as taking no time."""
SAMPLES: Final = 6
SAMPLE_S: Final = 0.5
"""Quick syncs give one sample in this time, so a recovery takes `SAMPLES` times as long."""


class DiskHealth:
    """The state of one node's disk; call `tick` every `tick_s`.

    is_slow: the disk hangs or crawls, or has not proved yet that it has recovered.
    sync_s: the longest of the recent syncs, including the one under way.
    """

    def __init__(self, journal: Journal, peers: Peers, *, tick_s: float) -> None:
        self.is_slow = False
        self.sync_s = 0.0
        self._journal = journal
        self._peers = peers
        self._tick_s = tick_s
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self._sampled_s = self._ticked_s = 0.0
        self._durable = self._appended = journal.durable
        self._blocked_s = journal.disk_blocked_s
        self._waited_s = 0.0
        self._late_s = 0.0
        """The part of `_waited_s` in which the loop was too busy to notice the end of a sync."""
        self._reports: dict[NodeId, tuple[bool, float]] = {}
        peers.on_message(CHANNEL, self._receive)
        peers.on_up(self._link_up)
        peers.on_down(self._link_down)

    def is_slow_on(self, node: NodeId) -> bool:
        """Return whether another node reports a slow disk."""
        return node in self._reports and self._reports[node][0]

    def is_faster_on(self, node: NodeId) -> bool:
        """Return whether another node's disk is at least twice as fast as this one."""
        return 2 * self._reports.get(node, (False, 0.0))[1] < self.sync_s

    def tick(self, now_s: float) -> None:
        """Look at the journal's progress."""
        journal = self._journal
        blocked_s, self._blocked_s = self._blocked_s, journal.disk_blocked_s
        blocked_s = self._blocked_s - blocked_s
        has_synced = journal.durable > self._durable
        self._waited_s += blocked_s
        if not has_synced and self._appended > self._durable:
            self._waited_s += self._tick_s
            if now_s - self._ticked_s - blocked_s > 2 * self._tick_s:
                self._late_s += self._tick_s
        self._durable, self._appended, self._ticked_s = journal.durable, journal.appended, now_s
        is_idle = self._appended == self._durable
        if has_synced or (is_idle and blocked_s):
            self._sample(now_s)
        if self._waited_s or self._samples or self.sync_s:
            self._judge()
        if self._samples and is_idle and now_s - self._sampled_s >= SAMPLE_S:
            journal.probe()

    def _sample(self, now_s: float) -> None:
        waited_s = round(self._waited_s - self._late_s, 1)
        self._waited_s = self._late_s = 0.0
        if waited_s >= NOTABLE_S:
            self._samples.append(waited_s)
            self._sampled_s = now_s
        elif self._samples and now_s - self._sampled_s >= SAMPLE_S:
            self._samples.append(0.0)
            self._sampled_s = now_s

    def _judge(self) -> None:
        waited_s = round(self._waited_s, 1)
        if waited_s < HANG_S:  # a loop that is always late must still notice a hang
            waited_s = round(self._waited_s - self._late_s, 1)
        recent = [waited_s if waited_s >= NOTABLE_S else 0.0, *self._samples]
        sync_s, crawled_s = max(recent), sum(one for one in recent if one >= CRAWL_S)
        is_slow = crawled_s >= (CRAWL_S if self.is_slow else HANG_S)
        if not any(self._samples):
            self._samples.clear()
        if is_slow and not self.is_slow:
            log.warning(
                "the disk of this node hangs or is very slow. Until it recovers, the node fails "
                "its health check, and lets nodes with faster disks lead its queues. Check the "
                "disk, and what else uses it",
                extra={"sync_s": sync_s},
            )
        elif self.is_slow and not is_slow:
            log.warning("the disk of this node is fast again")
        if (is_slow, sync_s) != (self.is_slow, self.sync_s):
            self.is_slow, self.sync_s = is_slow, sync_s
            for node in sorted(self._peers.up):
                self._report(node)

    def _report(self, node: NodeId) -> None:
        self._peers.send(node, CHANNEL, (self.is_slow, self.sync_s))

    def _link_up(self, node: NodeId) -> None:
        if self.sync_s:
            self._report(node)

    def _link_down(self, node: NodeId) -> None:
        self._reports.pop(node, None)

    def _receive(self, sender: NodeId, payload: object) -> None:
        match payload:
            case (bool(is_slow), float(sync_s), *_):
                self._reports[sender] = is_slow, sync_s
