"""Lists the messages without a group that consumers hold, or will get next."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import TYPE_CHECKING

from leveret.broker.queues.leader.heaps import SEQUENCE_MASK, in_order

from .action import LeaderAction

if TYPE_CHECKING:
    from leveret.broker.queues.leader.queue_leader import QueueLeader


class ListUngrouped(LeaderAction[list[int]]):
    """Returns, in order, the messages below `stop` that have no group and aren't delayed."""

    def __init__(self, stop: int) -> None:
        super().__init__()
        self._stop = stop

    def execute(self, leader: QueueLeader) -> None:
        """Reply at once. The list may include some messages that have a group, or have left."""
        leader.scan_new_messages()
        returned = takewhile(self._stop.__gt__, _ready_without_group(leader))
        self.reply(sorted({*leader.messages.delivered_below(self._stop), *returned}))


def _ready_without_group(leader: QueueLeader) -> Iterator[int]:
    messages = leader.messages
    if messages.groups is None:
        return messages.ready.in_order()
    ungrouped = messages.groups.by_name.get(b"")
    return (entry & SEQUENCE_MASK for entry in in_order(ungrouped.heap if ungrouped else []))
