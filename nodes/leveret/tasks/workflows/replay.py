"""Rebuilds the state of a run's code from its history, without a broker or side effects."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final

from outcome import Error, Value

from leveret.histories import records
from leveret.histories.history import History
from leveret.histories.records import Record
from leveret.tasks.config.configuration import Configuration
from leveret.tasks.endpoint.result_cache import TaskMeta, decoded_result
from leveret.tasks.protocol import serialization

from .errors import Mismatch
from .scheduler import BranchScheduler

RETIRED_VERSION: Final = "retired"
"""The flag of a version record that may be ignored once the code no longer calls `flow.version`."""


class Replay:
    """Feeds the records of a history to the scheduler."""

    def __init__(self, history: History, conf: Configuration) -> None:
        self.history = history
        self.scheduler = BranchScheduler()
        self.now_ms = 0
        """The time of the latest record."""
        self.query_handlers: dict[str, Callable[..., object]] = {}
        self.unstored_versions: list[Record] = []
        """The version records that the worker must store before it begins another step."""
        self._versions: dict[str, bool] = {}
        self._accept = serialization.content_types(
            [*conf.accept_content, *(conf.result_accept_content or ())]
        )
        self._applied_count = 0
        self._last_written_number = 0
        """The position in the history of the last record that the run's own code wrote."""

    def decode_body(self, record: Record) -> Any:
        """Return the value in a record's body.

        Raises:
            ContentDisallowed, InvalidTaskError: it can't be read.
        """
        return serialization.decode(record.content_type, record.body, self._accept)

    def start_workflow(self, function: Callable[..., Coroutine[Any, Any, Any]]) -> None:
        """Call the workflow's function with the run's arguments, once the history is read."""
        start_record, events = self.history.latest_start, self.history.events
        assert start_record is not None
        self.now_ms = start_record.at_ms
        self._last_written_number = max(
            (event.position for event in events if event.epoch), default=0
        )
        args, kwargs = self.decode_body(start_record)
        self.scheduler.start_root(function(*args, **kwargs))

    def catch_up(self, count: int) -> bool:
        """Apply up to `count` new records to the workflow's code, and return whether none remain.

        Raises:
            Mismatch: the code doesn't fit the history. Exception: a record can't be read.
        """
        events = self.history.events
        for record in events[self._applied_count : self._applied_count + count]:
            self._applied_count += 1
            self.scheduler.record_number = record.position
            self.now_ms = max(self.now_ms, record.at_ms)
            self._apply_record(record)
        return self._applied_count == len(events)

    def version(self, name: str, *, is_retired: bool) -> bool:
        """Return whether the run uses the new code of the change `name`.

        The decision is made once per run.
        """
        position = self.scheduler.record_number
        if name not in self._versions:
            is_known = name in self.history.versions
            # If the history has no record of this version but has later records, then old code has
            # already passed this point.
            is_new = not is_known and self._last_written_number <= position
            self._versions[name] = is_known or is_new or is_retired
            if is_new:
                step = RETIRED_VERSION if is_retired else ""
                self.unstored_versions.append(
                    Record(records.VERSION, name=name, step=step, after=position)
                )
        return self._versions[name]

    def _apply_record(self, record: Record) -> None:
        scheduler, kind = self.scheduler, record.kind
        if kind == records.SIGNAL:
            scheduler.deliver_signal(record, self.decode_body(record))
        elif kind == records.CANCEL:
            scheduler.cancel(is_forced=record.name == records.FORCED_CANCEL)
        elif kind == records.VERSION:
            if record.name not in self._versions and record.step != RETIRED_VERSION:
                raise Mismatch(
                    f"the new workflow code no longer calls flow.version({record.name!r}), "
                    "although older runs depend on it. Restore that line"
                )
        elif (step := scheduler.find_step(record.place, record.name)) is None:
            return
        elif kind == records.STEP_CLOSED:
            raise Mismatch(
                f"the new workflow code does not match this run's history at step {step.step_id}. "
                "Restore the old code, or wrap your change in `if flow.version(…)`"
            )
        elif kind in {records.STEP_DONE, records.STEP_FAILED}:
            value: Any = (
                decoded_result(TaskMeta.from_wire(self.decode_body(record)))
                if record.body
                else None
            )
            scheduler.complete_step(
                step, Error(value) if kind == records.STEP_FAILED else Value(value)
            )
        else:
            step.begun_record = step.begun_record or record
            step.is_sent |= kind != records.STEP_STARTED
            scheduler.changed_steps[step] = None
