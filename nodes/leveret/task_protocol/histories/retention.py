"""Decides how long a run and its wake-ups are kept, the same way on workers and nodes. No I/O.

When a run ends, its worker sends a delayed wake-up, the *expiry*. That deletes the run, unless an
operator may still want to continue it. Such a run only gives up its ID, and gets a second expiry.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from leveret.task_protocol.failures import FAILED_KEEP_MS

from . import records
from .history import History
from .records import Record

ALWAYS: Final = "always"
UNLESS_FAILED: Final = "unless failed"
AFTER_FAILURE: Final = "after failure"
"""The values of an expiry's `reason`, which says when it deletes. A stored one may have none."""
TIMER_MARGIN_MS: Final = 60_000
"""A timer that is due sooner stays, because it may be the wake-up that brings a worker back."""


def record_for_end(kind: str, history: History) -> Record:
    """Return a record that applies only to this run, and only until somebody continues it."""
    assert history.start is not None
    return Record(kind, epoch=history.epoch, request=history.start.id, after=history.reopen_count)


def create_expiry(history: History, reason: str, due_ms: int) -> Record:
    """Return an expiry for the run's current end."""
    expiry = record_for_end(records.EXPIRE, history)
    expiry.reason = reason
    expiry.due_ms = due_ms
    return expiry


def second_expiry(history: History) -> Record:
    """Return the expiry that deletes a failed run."""
    assert history.end_record is not None
    return create_expiry(history, AFTER_FAILURE, history.end_record.at_ms + FAILED_KEEP_MS)


def cancelling_parent(history: History) -> str | None:
    """Return the queue of the parent that has cancelled a run, and needs it if it is resumed."""
    start = history.start
    if start is None or history.state != records.CANCELLED:
        return None
    cancels = {event.id for event in history.events if event.kind == records.CANCEL}
    return start.reply_to if cancels == {records.child_cancel_id(start.id)} else None


def is_distant_timer(wakeup: Record, now_ms: int) -> bool:
    """Return whether a wake-up is a timer that is worth removing."""
    return wakeup.kind == records.TIMER and wakeup.due_ms > now_ms + TIMER_MARGIN_MS


def find_obsolete(history: History, wakeups: Iterable[Record], now_ms: int) -> list[bool]:
    """Return for each wake-up whether the run can never need it. Read the history after them."""
    last_begun = max((step.after for step in history.steps.values()), default=0)

    def is_obsolete(wakeup: Record) -> bool:
        if wakeup.kind == records.EXPIRE:
            return not history.is_about_end(wakeup)
        if history.start is None or not wakeup.request:
            return False
        is_of_earlier_run = wakeup.request != history.start.id
        if wakeup.kind == records.LEFTOVER:
            return is_of_earlier_run
        return is_distant_timer(wakeup, now_ms) and (is_of_earlier_run or has_step_ended(wakeup))

    def has_step_ended(timer: Record) -> bool:
        if not timer.place:
            return False
        if timer.epoch != history.epoch:  # a retry keeps some steps, but a restart keeps none
            return not timer.epoch.startswith(f"{history.restart_count}.")
        # A resume can open the last steps again.
        if closed := history.closed_steps.get(timer.place):
            return closed.after < last_begun
        result = history.results.get(timer.place)
        return result is not None and result.position <= last_begun

    return list(map(is_obsolete, wakeups))
