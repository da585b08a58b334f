"""A problem, and what a node remembers between two searches for problems."""

from __future__ import annotations

import math
from collections import Counter
from typing import Literal, NamedTuple

import msgspec
import trio


class Problem(msgspec.Struct):
    """Something that an operator must fix. `vhost` is empty for problems of nodes."""

    kind: str
    subject: str
    text: str
    remedy: str
    vhost: str = ""
    severity: Literal["critical", "warning"] = "warning"
    since_ms: int = 0

    @property
    def key(self) -> tuple[str, str, str]:
        """What identifies the problem, over time and across nodes."""
        return self.kind, self.vhost, self.subject


class OldestMessage(NamedTuple):
    """The oldest ready message of a queue."""

    sequence: int
    ready_since_ms: int
    is_dead_letter: bool


class ProblemState:
    """The results of a node's latest search. Queues are identified by their uids."""

    def __init__(self) -> None:
        self.current: list[Problem] = []
        self.searched_s = -math.inf
        self.lock = trio.Lock()
        self.oldest: dict[int, OldestMessage] = {}
        self.last_arrivals: dict[int, tuple[int, int]] = {}
        """Each queue's next sequence number, and when this node first saw it."""
        self.counted_until: dict[int, int] = {}
        """For each queue of failed calls, the last sequence number that needs no counting."""
        self.failures: Counter[tuple[str, str]] = Counter()
        """The calls that have failed while this node led their queue, by vhost and task."""
        self.dropped: Counter[tuple[str, str]] = Counter()
        """The failed calls that this node has dropped at a limit, by vhost and queue."""
        self.recent_drops: dict[tuple[str, str], tuple[int, int]] = {}
        """The count and the end time of each queue's latest series of drops."""
