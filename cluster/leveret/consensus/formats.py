"""Format versions, which let nodes of different releases run in one cluster.

A format version covers the commands, snapshots and messages that a release understands. The cluster
uses the newest version that all members support. It records the version in the catalog and never
lowers it.

Each batch in the log carries the version that was in use when it was submitted. A node that doesn't
support that version stops before applying the batch, because its state would diverge.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

NEWEST_FORMAT: Final = 8
"""The newest format version that this release supports.

1: the first release.
2: the catalog stores the format version and each member's software version.
3: runtime parameters and replica placement.
4: the stream protocol's chunks, offsets and consumer groups; speculative apply; preferred shards
for new queues; message notes.
5: repair from other replicas; password rehashing; replicated auto-delete queues; confirmed
acknowledgements; nodes report to new leaders; resumed and relayed links; key indexes of streams.
6: message groups; shovels and federation.
7: admission by the consumers' credit; the watermark of delayed messages; kept tombstones;
requeues that recall read-ahead messages; the audit trail, and the users of events;
labels of messages, moves and joined messages; the plan of a move, and its shovels' keys;
sparse entries; read requests with a term; counts that include delayed messages;
paused replicas on full disks; announced pauses; attachments of frames.
8: balances; released messages; receipts for requeues;
the stream of retained messages; ended MQTT sessions;
counts that are no use of a queue; marked and bounded system queues;
the delay queues of exchanges; blocked and sealed queues; asking a leader for room;
leases; nodes compare their clocks; quorum reads of the catalog.
"""


@dataclass(frozen=True, slots=True)
class FormatVersions:
    """The format versions that a node may read and write.

    newest: the newest version that this release supports.
    agreed: returns the cluster's version, according to this node's catalog.
    """

    newest: int = NEWEST_FORMAT
    agreed: Callable[[], int] = lambda: 1
