"""Which records of a run count. Workers and nodes use the same rules, without the run's code.

A record may be stored twice, and a worker that was taken for dead may still write. So the first
record about a step counts, and later ones are ignored.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Final

from . import records
from .records import Record

USED_KEPT: Final = 200
"""IDs that a restart remembers from before the previous restart, in case one is repeated."""
_INPUTS: Final = frozenset({records.SIGNAL, records.CANCEL})
_OUTCOMES: Final = frozenset({records.DONE, records.FAILED})
_OF_STEPS: Final = _OUTCOMES | {records.BEGUN, records.SENT, records.TRIED, records.CLOSED}


class History:
    """The records of one run, added in the order of its queue."""

    def __init__(self, stored: Iterable[Record] = ()) -> None:
        self.start: Record | None = None
        self.beginning: Record | None = None
        """The start or the latest restart. It has the arguments."""
        self.events: list[Record] = []
        """The records that a replay needs."""
        self.steps: dict[str, Record] = {}
        """The first record of each step, by its place."""
        self.outcomes: dict[str, Record] = {}
        self.closed: dict[str, Record] = {}
        self.versions: dict[str, Record] = {}
        self.requests: dict[str, Record] = {}
        """Starts, watches and updates whose senders wait for an answer."""
        self.end: Record | None = None
        self.pause: Record | None = None
        self.pauses: list[Record] = []
        """Those since the last record about a step."""
        self.is_listed = False
        """Whether a binding may list the run as paused or ended."""
        self.restarts = 0
        self.retries = 0
        self.epoch = "0.0"
        self.is_beginning_lost = False
        """Whether there are records about steps, but no start before them."""
        self._ids: dict[str, None] = {}
        self._used: dict[str, None] = {}
        """The IDs of records that were used up before the latest restart."""
        self._by_key: dict[str, Record] = {}
        self._count = 0
        for record in stored:
            self.add(record)

    @property
    def state(self) -> str:
        """RUNNING, PAUSED, SUCCESS or FAILURE."""
        if self.end is not None:
            return self.end.name
        return records.IS_RUNNING if self.pause is None else records.IS_PAUSED

    def knows(self, id_: str) -> bool:
        """Say whether the record with this ID was added."""
        return id_ in self._ids or id_ in self._used

    def key(self, place: str) -> str:
        """Return the key of a step. A step that a retry repeats gets a new key."""
        assert self.start is not None
        first = self.steps.get(place)
        return records.key_of(self.start.id, self.epoch if first is None else first.epoch, place)

    def add(self, record: Record) -> bool:
        """Add the next record, and return whether it counts."""
        if record.id:
            is_known = self.knows(record.id)
            self._ids[record.id] = None
            if is_known:
                return False
        if record.reply_to and record.kind != records.QUERY:
            self.requests[record.id] = record
        if record.kind in _OF_STEPS:
            return self._add_step(record)
        if record.kind in _INPUTS:
            self._append(record)
        elif record.kind == records.START and self.start is None:
            self.start = self.beginning = record
        elif record.kind == records.RESTART and record.after > self.restarts:
            return self._restart(record)
        elif record.kind not in {records.START, records.WATCH, records.QUERY}:
            return record.epoch == self.epoch and self._add_change(record)
        return True

    def used_by(self, number: int, unread: set[str]) -> dict[str, None]:
        """Return the IDs of the records that the code had used when it reached record `number`."""
        kept = unread | {event.id for event in self.events if event.number > number}
        read = (id_ for id_ in self._ids if id_ not in kept)
        return dict.fromkeys([*list(self._used)[-USED_KEPT:], *read])

    @staticmethod
    def with_used(restart: Record, used: Iterable[str]) -> Record:
        """Put the used IDs into the first line of a restart's body, before the arguments."""
        restart.body = json.dumps(list(used)).encode() + b"\n" + restart.body
        return restart

    def needed(self) -> set[Record | None]:
        """Return the records that count. The others before the latest restart can be deleted."""
        return {self.start, self.beginning, *self.events, *self.requests.values()}

    def _append(self, record: Record) -> None:
        self._count += 1
        record.number = self._count
        self.events.append(record)

    def _add_step(self, record: Record) -> bool:
        if self.start is None:
            self.is_beginning_lost = True
            return False
        if not record.place:  # from a task or a child workflow, which knows only the key
            begun = self._by_key.get(record.request or "")
            if begun is None:
                return False
            record.place, record.name = begun.place, begun.name
        elif record.epoch != self.epoch:
            return False
        place = record.place
        if record.kind == records.CLOSED and (place not in self.steps or place in self.closed):
            return False
        if place in self.outcomes or (record.kind == records.BEGUN and place in self.steps):
            return False
        self.steps.setdefault(place, record)
        self.pauses.clear()
        if record.kind == records.BEGUN:
            self._by_key[self.key(place)] = record
        elif record.kind == records.CLOSED:
            self.closed[place] = record
        elif record.kind in _OUTCOMES:
            self.outcomes[place] = record
            self.requests.pop(record.request or "", None)
        self._append(record)
        return True

    def _add_change(self, record: Record) -> bool:
        match record.kind:
            case records.VERSION if record.name not in self.versions:
                self.versions[record.name] = record
                self._append(record)
            case records.RETRY if record.place in self.steps:
                self._retry(record.place)
            case records.PAUSED:
                self.pause, self.is_listed = record, True
                self.pauses.append(record)
            case records.RESUMED:
                self.pause, self.is_listed = None, False
            case records.ENDED if self.end is None:
                self.end, self.is_listed = record, True
            case _:
                return False
        return True

    def _restart(self, record: Record) -> bool:
        """Forget all steps, and keep the signals and cancels that the run hasn't used."""
        used, _, record.body = record.body.partition(b"\n")
        try:
            self._used = dict.fromkeys(json.loads(used))
        except (ValueError, TypeError, RecursionError):
            return False  # no worker has written it
        self.beginning, self.restarts, self.retries = record, record.after, 0
        self.events = [
            event for event in self.events if event.kind in _INPUTS and event.id not in self._used
        ]
        for event in self.events:
            event.number = 0
        self.requests = {
            id_: request
            for id_, request in self.requests.items()
            if request.kind != records.SIGNAL or id_ not in self._used
        }
        self._count = 0
        self._new_epoch()
        return True

    def _retry(self, place: str) -> None:
        """Forget a step, and all steps that the run began after this step had ended."""
        first = self.steps[place]
        cancels = [
            event.number
            for event in self.events
            if event.kind == records.CANCEL and event.number > first.after
        ]
        closed = [self.closed[place].after] if place in self.closed else []
        cut = min([self.outcomes.get(place, first).number, *closed, *cancels])
        cut = max(cut, first.after + 1)
        forgotten = {place} | {at for at, step in self.steps.items() if step.after >= cut}

        def stays(event: Record) -> bool:
            if event.kind == records.CANCEL:
                return event.number < cut
            if event.kind == records.VERSION:
                return event.after < cut
            if event.kind == records.CLOSED and event.after >= cut:
                return False
            # The timer of a step that is still open may have gone off, so it is set again.
            is_timer = event.kind == records.SENT and self.steps[event.place].due_ms > 0
            return event.place not in forgotten and not is_timer

        self.events = list(filter(stays, self.events))
        self.retries += 1
        self._new_epoch()

    def _new_epoch(self) -> None:
        self.epoch = f"{self.restarts}.{self.retries}"
        self.end = self.pause = None
        kept = set(self.events)
        self.steps = {at: one for at, one in self.steps.items() if one in kept}
        self.outcomes = {at: one for at, one in self.outcomes.items() if one in kept}
        self.closed = {at: one for at, one in self.closed.items() if one in kept}
        self._by_key = {key: one for key, one in self._by_key.items() if one in kept}
        self.versions = {one.name: one for one in self.events if one.kind == records.VERSION}
