"""The state of a run's code, rebuilt from its history. It needs no broker and does no step."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final

from outcome import Error, Value

from leveret.histories import records
from leveret.histories.history import History
from leveret.histories.records import Record
from leveret.tasks import content
from leveret.tasks.configuration import Configuration
from leveret.tasks.endpoint.replies import Meta, value_of

from .errors import Mismatch
from .scheduler import Scheduler

RETIRED: Final = "retired"
"""Marks a version that code without the call of `flow.version` may ignore."""


class Replay:
    """Feeds the records of a history to the scheduler."""

    def __init__(self, history: History, conf: Configuration) -> None:
        self.history = history
        self.scheduler = Scheduler()
        self.now_ms = 0
        """The time of the latest record."""
        self.queries: dict[str, Callable[..., object]] = {}
        self.new_versions: list[Record] = []
        """The worker must store these before it begins another step."""
        self._versions: dict[str, bool] = {}
        self._accept = content.accepted([*conf.accept_content, *(conf.result_accept_content or ())])
        self._fed = 0
        self._last_written = 0
        """The number of the last record that the run's own code has led to."""

    def value(self, record: Record) -> Any:
        """Return the value in a record's body.

        Raises:
            ContentDisallowed, InvalidTaskError: it can't be read.
        """
        return content.decode(record.content_type, record.body, self._accept)

    def begin(self, function: Callable[..., Coroutine[Any, Any, Any]]) -> None:
        """Call the workflow's function with the run's arguments, once the history is read."""
        beginning, events = self.history.beginning, self.history.events
        assert beginning is not None
        self.now_ms = beginning.at_ms
        self._last_written = max((event.number for event in events if event.epoch), default=0)
        args, kwargs = self.value(beginning)
        self.scheduler.begin(function(*args, **kwargs))

    def catch_up(self, count: int) -> bool:
        """Feed up to `count` new records to the code; return whether all are fed.

        Raises:
            Mismatch: the code doesn't fit the history. Exception: a record can't be read.
        """
        events = self.history.events
        for record in events[self._fed : self._fed + count]:
            self._fed += 1
            self.scheduler.position = record.number
            self.now_ms = max(self.now_ms, record.at_ms)
            self._feed(record)
        return self._fed == len(events)

    def version(self, name: str, *, is_retired: bool) -> bool:
        """Decide whether the run uses the new code of a change. Each run decides once."""
        position = self.scheduler.position
        if name not in self._versions:
            is_known = name in self.history.versions
            # Without the version's record, later records show that old code has passed this place.
            is_new = not is_known and self._last_written <= position
            self._versions[name] = is_known or is_new or is_retired
            if is_new:
                step = RETIRED if is_retired else ""
                self.new_versions.append(
                    Record(records.VERSION, name=name, step=step, after=position)
                )
        return self._versions[name]

    def _feed(self, record: Record) -> None:
        scheduler, kind = self.scheduler, record.kind
        if kind == records.SIGNAL:
            scheduler.signal(record, self.value(record))
        elif kind == records.CANCEL:
            scheduler.cancel(is_forced=record.name == records.FORCED)
        elif kind == records.VERSION:
            if record.name not in self._versions and record.step != RETIRED:
                raise Mismatch(
                    f"the new workflow code no longer calls flow.version({record.name!r}), "
                    "although older runs depend on it. Restore that line"
                )
        elif (step := scheduler.find(record.place, record.name)) is None:
            return
        elif kind == records.CLOSED:
            raise Mismatch(
                f"the new workflow code does not match this run's history at step {step.place}. "
                "Restore the old code, or wrap your change in `if flow.version(…)`"
            )
        elif kind in {records.DONE, records.FAILED}:
            value: Any = value_of(Meta.from_wire(self.value(record))) if record.body else None
            scheduler.settle(step, Error(value) if kind == records.FAILED else Value(value))
        else:
            step.begun = step.begun or record
            step.is_sent |= kind != records.BEGUN
            scheduler.changed[step] = None
