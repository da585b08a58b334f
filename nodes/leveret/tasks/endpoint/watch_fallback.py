"""Reads the awaited results where a watch can't: on RabbitMQ, older formats and Django's tables.

Each consumer needs a channel, and its keys are fixed. So the awaited tasks are kept in groups, each
with one consumer, and a new group absorbs the smaller ones.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Final

from leveret.client.blocking.interruptible import interruptible_lock

from .result_store import KEYS_PER_CONSUMER_MAX
from .result_watcher import ResultWatcher
from .transport import Transport

UNMERGED_GROUPS_MAX: Final = 8
"""Up to this many groups, none is absorbed, because that means looking up its results again."""


@dataclass(eq=False)
class _Group:
    task_ids: set[str]
    is_wanted: Future[None] = field(default_factory=Future)
    """Cancelled when nobody needs the group any more."""


class WatchFallback:
    """Reads the states of a watcher's tasks over one connection. It is thread-safe.

    prepare: caches the rows of some tasks, and returns whether the broker has a result stream.
    """

    def __init__(
        self,
        watcher: ResultWatcher[Any],
        transport: Transport,
        prepare: Callable[[list[str]], bool],
    ) -> None:
        self._watcher = watcher
        self._transport = transport
        self._prepare = prepare
        self._lock = interruptible_lock()
        self._ungrouped: dict[str, None] = {}
        self._group_of: dict[str, _Group] = {}
        self._groups: set[_Group] = set()
        self._starting: _Group | None = None
        """Only one group starts at a time, so the tasks that arrive meanwhile share the next."""

    def add(self, task_id: str) -> None:
        """Read a task's states until `remove` is called."""
        with self._lock:
            if task_id not in self._group_of:
                self._ungrouped[task_id] = None
        self._start_next_group()

    def remove(self, task_id: str) -> None:
        """Undo `add`."""
        with self._lock:
            self._ungrouped.pop(task_id, None)
            group = self._group_of.pop(task_id, None)
            if group is None:
                return
            group.task_ids.remove(task_id)
            if group.task_ids:
                return
            self._groups.remove(group)
        group.is_wanted.cancel()

    def _start_next_group(self, after: _Group | None = None) -> None:
        with self._lock:
            if self._starting is after:
                self._starting = None
            if self._starting is not None or not self._ungrouped:
                return
            group = self._starting = _Group(set(islice(self._ungrouped, KEYS_PER_CONSUMER_MAX)))
            for task_id in group.task_ids:
                del self._ungrouped[task_id]
            absorbed = self._absorb_into(group)
            self._groups.add(group)
            self._group_of.update(dict.fromkeys(group.task_ids, group))
            task_ids = sorted(group.task_ids)
        for other in absorbed:
            other.is_wanted.cancel()
        reading = self._transport.start_reading(partial(self._read, group, task_ids))
        group.is_wanted.add_done_callback(lambda _: reading.cancel())
        reading.add_done_callback(partial(self._on_end, group))

    async def _read(self, group: _Group, task_ids: list[str]) -> None:
        def on_caught_up() -> None:
            self._watcher.on_caught_up(task_ids)
            self._start_next_group(group)

        if self._prepare(task_ids):
            take = self._watcher.on_message
            await self._transport.watch_states(task_ids, take, on_caught_up, group.is_wanted)
        else:
            self._watcher.on_no_stream(task_ids)

    def _absorb_into(self, group: _Group) -> list[_Group]:
        """Move the tasks of groups that aren't larger, so that each task moves only a few times."""
        absorbed: list[_Group] = []
        if len(self._groups) >= UNMERGED_GROUPS_MAX:
            for other in sorted(self._groups, key=lambda one: len(one.task_ids)):
                size = len(group.task_ids)
                if len(other.task_ids) > min(size, KEYS_PER_CONSUMER_MAX - size):
                    break
                group.task_ids |= other.task_ids
                other.task_ids = set()
                absorbed.append(other)
            self._groups.difference_update(absorbed)
        return absorbed

    def _on_end(self, group: _Group, reading: Future[Any]) -> None:
        error = None if reading.cancelled() else reading.exception()
        with self._lock:
            task_ids = list(group.task_ids)
            group.task_ids = set()
            self._groups.discard(group)
            for task_id in task_ids:
                del self._group_of[task_id]
        if error is not None:
            self._watcher.fail_tasks(error, task_ids)
        self._start_next_group(group)
