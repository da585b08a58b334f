"""Decides what a queue may write to its log, and send to other nodes, in the cluster's format.

The rest of the queues' code never sees the cluster's version. If an older format has a substitute
for a command or message, a method chooses between them. If the caller must do without, a property
says so.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from leveret.transport import Format

from . import protocol
from .replicated import commands
from .replicated.balance import encode_removal

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from .replicated.balance import Fate, Reason
    from .replicated.state import Range


class QueueFormat:
    """The commands and messages that all nodes understand. An upgrade adds to them at any time."""

    __slots__ = ("_version",)

    def __init__(self, version: Callable[[], int]) -> None:
        """Follow `version`, which returns the format that the cluster has agreed on."""
        self._version = version

    def removal_code(self, reason: Reason, fate: Fate = "ended") -> int:
        """Return the code for a command that removes messages, or 0 if the format has none."""
        return encode_removal(reason, fate) if self._version() >= Format.BALANCES else 0

    def confirmed_settle(self, uid: int, ranges: Iterable[Range], removal_code: int) -> bytes:
        """Return the command that removes messages and, if it can, replies which still existed."""
        version = self._version()
        if version < Format.SETTLE_AND_REPORT:
            return commands.settle(uid, ranges)
        return commands.SettleAndReport(
            uid, commands.to_bounds(ranges), removal_code if version >= Format.BALANCES else 0
        ).encode()

    def requeue_type(self) -> type[protocol.Requeue]:
        """Return the message that requeues the deliveries of a consumer with read-ahead."""
        version = self._version()
        if version >= Format.REQUEUE_RECEIPTS:
            return protocol.RequeueWithReceipt
        return protocol.RequeueInOrder if version >= Format.REQUEUE_IN_ORDER else protocol.Requeue

    def release_type(self) -> type[protocol.Requeue]:
        """Return the message that gives unstarted deliveries back to a leader on another node."""
        return protocol.Release if self._version() >= Format.RELEASED_MESSAGES else protocol.Requeue

    def count_options(self, *, includes_waiting: bool, is_use: bool) -> tuple[bool, bool]:
        """Return these options of a request for counts, as far as every leader knows them."""
        version = self._version()
        return (
            includes_waiting and version >= Format.COUNT_WAITING,
            is_use or version < Format.PEEK_COUNTS,
        )

    @property
    def has_annotations(self) -> bool:
        """Whether the log stores the annotations of messages."""
        return self._version() >= Format.ANNOTATIONS

    @property
    def has_recovery_reports(self) -> bool:
        """Whether all nodes answer a new leader's request for a report."""
        return self._version() >= Format.RECOVERY_REPORTS

    @property
    def has_stream_keys(self) -> bool:
        """Whether a stream can have an index of its keys."""
        return self._version() >= Format.STREAM_KEYS

    @property
    def has_filter_index(self) -> bool:
        """Whether a stream's key index can hold filter values, too."""
        return self._version() >= Format.FILTER_INDEX

    @property
    def has_message_groups(self) -> bool:
        """Whether the log stores groups, and clears single messages beyond the watermark."""
        return self._version() >= Format.MESSAGE_GROUPS

    @property
    def has_admission(self) -> bool:
        """Whether the log admits messages one by one, and knows the consumers' credit."""
        return self._version() >= Format.ADMISSION

    @property
    def has_due_watermark(self) -> bool:
        """Whether delayed messages can have their own delivery watermark."""
        return self._version() >= Format.DUE_WATERMARK

    @property
    def has_labels(self) -> bool:
        """Whether a move can be stored with a label."""
        return self._version() >= Format.LABELS

    @property
    def has_purge_ids(self) -> bool:
        """Whether the log counts the messages that each purge has removed."""
        return self._version() >= Format.PURGE

    @property
    def has_purge_marks(self) -> bool:
        """Whether the log knows which deliveries a purge has found kept for lost consumers."""
        return self._version() >= Format.PURGE_MARKS

    @property
    def can_set_deadline(self) -> bool:
        """Whether the expiry time of a stored message can be replaced."""
        return self._version() >= Format.SET_DEADLINE

    @property
    def keeps_tombstones(self) -> bool:
        """Whether compaction may keep tombstones for a while."""
        return self._version() >= Format.TOMBSTONES

    @property
    def has_balances(self) -> bool:
        """Whether removals carry their removal code, so that replicas count them."""
        return self._version() >= Format.BALANCES

    @property
    def has_intake(self) -> bool:
        """Whether a queue can be blocked, and its leader can be asked for room."""
        return self._version() >= Format.INTAKE

    @property
    def can_enqueue_bounded(self) -> bool:
        """Whether the log enforces the bound of a system queue."""
        return self._version() >= Format.SYSTEM_QUEUES

    @property
    def can_count_submitted(self) -> bool:
        """Whether a leader counts the messages that are on their way to the log."""
        return self._version() >= Format.COUNT_SUBMITTED

    @property
    def can_report_submitted(self) -> bool:
        """Whether a node can report its unapplied publishes without asking for counts."""
        return self._version() >= Format.REPORT_SUBMITTED

    @property
    def has_owners(self) -> bool:
        """Whether the log can refuse the commands of a queue's former owner."""
        return self._version() >= Format.OWNERS

    @property
    def has_provisional_deadlines(self) -> bool:
        """Whether messages can be stored before their TTL is proven."""
        return self._version() >= Format.PROVISIONAL_DEADLINES

    @property
    def can_enqueue_transient(self) -> bool:
        """Whether transient messages can be applied before they are synced."""
        return self._version() >= Format.TRANSIENT_MESSAGES


FIRST_FORMAT: Final = QueueFormat(lambda: 1)
