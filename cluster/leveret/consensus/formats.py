"""Formats: what the nodes of a cluster may write into the log, by number.

A format is everything that a program of some release can apply and read: commands, snapshots,
messages. `NEWEST` is what this program knows. The cluster uses the newest that all its members
know, which it agrees on through the catalog and never takes back.

Each batch in the log carries the format that was agreed on where it was submitted. A program that
does not know it stops there, before it applies anything: it would go on with another state than
the others.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

NEWEST: Final = 5
"""1: the first release. 2: the catalog keeps the agreement, and each member's program. 3: it keeps
runtime parameters, and which nodes have a copy of which group. 4: shards keep the chunks,
stored offsets and consumer groups of the stream protocol, members apply early entries, and a
new queue can prefer some shards. Shards also keep the notes of messages. 5: members repair
damaged records from each other, and the catalog replaces password hashes. It also replicates
durable auto-delete queues; shards confirm acknowledgements, and nodes report to new leaders.
Links between nodes are resumed and relayed."""


@dataclass(frozen=True, slots=True)
class Formats:
    """What one node may read and write.

    newest: what its program knows.
    agreed: what the cluster has agreed on, as far as this node has applied the catalog.
    """

    newest: int = NEWEST
    agreed: Callable[[], int] = lambda: 1
