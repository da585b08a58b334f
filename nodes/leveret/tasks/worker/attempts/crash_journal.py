"""A journal of a worker's running tasks, in shared memory that survives a crash.

The worker's parent process creates it (see `leveret.cli.tasks.supervisor`). If the worker process
dies, its successor learns from the journal:

- which tasks may have caused the crash,
- which tasks were acknowledged early, so that nobody else will report their failure,
- which results reached their callers but aren't stored yet. Those tasks must not run again.
- the sessions of its consumers, whose tasks and permits needn't wait for it any longer.
"""

from __future__ import annotations

import json
import pickle
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import islice
from mmap import mmap
from typing import Final

from leveret.tasks.protocol.batch import OutgoingMessage
from leveret.tasks.protocol.message import Request

from .keys import attempt_key

SLOT_COUNT: Final = 512
"""The maximum number of tasks that the journal records at once. Further tasks aren't recorded."""
SLOT_BYTES: Final = 256 * 1024
"""The size of one journal slot. It can be large, because unwritten pages use no memory."""
_SLOT_HEADER_BYTES: Final = 5
"""Each slot starts with a state byte and a four-byte length."""
SESSIONS_MAX: Final = 800
"""How many sessions fit into a slot. After a crash, older ones wait out their grace period."""
_SESSIONS_OFFSET: Final = (SLOT_COUNT + 1) * SLOT_BYTES
_PERMITS_OFFSET: Final = _SESSIONS_OFFSET + SLOT_BYTES
_STARTING, _LISTENING, _READY, _STOPPED = range(4)
_FREE, _RUNNING, _REPLIED = range(3)


@dataclass
class CrashReport:
    """The journal's content at the time a worker process died.

    suspects: the attempt key and name of each task that ran in the process.
    repeated_tasks: the names of the tasks that ran in two of the latest crashes.
    acknowledged_tasks: the pickled requests whose messages were already acknowledged.
    acknowledged_runs: the attempt keys of those among them that ran in the process.
    unstored_results: a pickled (routing key, content header, body) for each direct reply.
    sessions: the queue and session name of each consumer.
    """

    exit_reason: str = ""
    suspects: list[tuple[str, str]] = field(default_factory=list)
    repeated_tasks: set[str] = field(default_factory=set)
    acknowledged_tasks: list[bytes] = field(default_factory=list)
    acknowledged_runs: set[str] = field(default_factory=set)
    unstored_results: list[bytes] = field(default_factory=list)
    sessions: list[tuple[str, str]] = field(default_factory=list)


class CrashJournal:
    """Records the tasks that a worker is running. Any of its threads may write to it.

    Examples:
        >>> from leveret.tasks.protocol.message import Request
        >>> record = CrashJournal()
        >>> request = Request("farm.add", "7")
        >>> record.task_started(request, in_worker_process=True, is_acknowledged=False)
        >>> record.task_finished(request)
        >>> record.collect_report("signal 9").suspects
        []
    """

    def __init__(self) -> None:
        # Slot 0 holds the worker's state and URLs.
        self._memory = mmap(-1, _PERMITS_OFFSET + SLOT_BYTES)
        self._sessions: deque[tuple[str, str]] = deque(maxlen=SESSIONS_MAX)
        self._permits: dict[tuple[str, str], None] = {}
        """The queue and session name of each permit that the worker holds."""
        self._free_offsets = [slot * SLOT_BYTES for slot in range(SLOT_COUNT, 0, -1)]
        self._offset_by_request: dict[int, int] = {}
        """The offset of each task's slot, by the `id()` of its request."""

    @property
    def handles_signals(self) -> bool:
        """Whether the worker process is ready to handle signals from its parent."""
        return self._memory[0] >= _LISTENING

    @property
    def is_ready(self) -> bool:
        """Whether the worker has started to consume tasks."""
        return self._memory[0] >= _READY

    @property
    def stopped_cleanly(self) -> bool:
        """Whether the worker process is exiting normally."""
        return self._memory[0] == _STOPPED

    def mark_handles_signals(self) -> None:
        """Record that the worker process handles signals from its parent."""
        self._memory[0] = _LISTENING

    def mark_ready(self) -> None:
        """Record that the worker has started to consume tasks."""
        self._memory[0] = _READY

    def mark_stopped(self) -> None:
        """Record that the worker process is exiting normally."""
        self._memory[0] = _STOPPED

    @property
    def urls(self) -> list[str]:
        """The URLs of the worker's broker, or an empty list if they aren't known yet."""
        found: list[str] = json.loads(self._read_slot(1) or b"[]")
        return found

    @urls.setter
    def urls(self, urls: list[str]) -> None:
        self._write_slot(1, json.dumps(urls).encode())

    def consumer_started(self, queue: str, session: str) -> None:
        """Record the session of a resumable consumer."""
        self._sessions.append((queue, session))
        self._write_slot(_SESSIONS_OFFSET, pickle.dumps(list(self._sessions)))

    @contextmanager
    def holding_permit(self, queue: str, session: str) -> Iterator[None]:
        """Record the session that holds a permit, for the length of the block."""
        self._permits[queue, session] = None
        self._write_permits()
        try:
            yield
        finally:
            del self._permits[queue, session]
            self._write_permits()

    def _write_permits(self) -> None:
        self._write_slot(_PERMITS_OFFSET, pickle.dumps(list(islice(self._permits, SESSIONS_MAX))))

    def _read_slot(self, offset: int) -> bytes:
        size = int.from_bytes(self._memory[offset + 1 : offset + _SLOT_HEADER_BYTES])
        return (
            self._memory[offset + _SLOT_HEADER_BYTES : offset + _SLOT_HEADER_BYTES + size]
            if self._memory[offset]
            else b""
        )

    def _write_slot(self, offset: int, value: bytes, state: int = _RUNNING) -> None:
        head = bytes([state]) + len(value).to_bytes(_SLOT_HEADER_BYTES - 1)
        self._memory[offset : offset + _SLOT_HEADER_BYTES + len(value)] = head + value

    def _take_slot(self) -> int:
        """Return a free slot's offset, or 0. Another thread may have just taken the last one."""
        try:
            return self._free_offsets.pop()
        except IndexError:
            return 0

    def task_started(
        self, request: Request, *, in_worker_process: bool, is_acknowledged: bool
    ) -> None:
        """Record a task's start, if the task could crash the worker or be lost in a crash.

        in_worker_process: the task runs in the worker's own process.
        is_acknowledged: its message has already been acknowledged.
        """
        if not self._free_offsets or not (in_worker_process or is_acknowledged):
            return
        value = (
            f"{attempt_key(request)}\n{request.task}\n".encode() if in_worker_process else b"\n\n"
        )
        if is_acknowledged:
            value += _pickle_request(request, SLOT_BYTES - _SLOT_HEADER_BYTES - len(value))
        if len(value) <= SLOT_BYTES - _SLOT_HEADER_BYTES and (offset := self._take_slot()):
            self._offset_by_request[id(request)] = offset
            self._write_slot(offset, value)

    def task_replied(self, request: Request, result: OutgoingMessage) -> None:
        """Record a result that is sent to the caller before it is stored."""
        offset = self._offset_by_request.get(id(request)) or self._take_slot()
        if offset:
            self._offset_by_request[id(request)] = offset
            stored = result.routing_key, result.properties.encode(0), result.body
            self._write_slot(offset, pickle.dumps(stored), _REPLIED)

    def task_finished(self, request: Request) -> None:
        """Remove a task's entry, if it has one."""
        offset = self._offset_by_request.pop(id(request), 0)
        if offset:
            self._memory[offset] = _FREE
            self._free_offsets.append(offset)

    def collect_report(self, exit_reason: str) -> CrashReport:
        """Return the entries that a dead worker left, and reset the journal for the next one."""
        report = CrashReport(exit_reason)
        for offset in self._free_offsets:  # in the parent, this list has every slot
            value = self._read_slot(offset)
            if self._memory[offset] == _REPLIED:
                report.unstored_results.append(value)
            elif value:
                key, name, pickled = value.split(b"\n", 2)
                if key:
                    report.suspects.append((key.decode(), name.decode()))
                if pickled:
                    report.acknowledged_tasks.append(pickled)
                if key and pickled:
                    report.acknowledged_runs.add(key.decode())
            self._memory[offset] = _FREE
        for offset in (_PERMITS_OFFSET, _SESSIONS_OFFSET):
            if sessions := self._read_slot(offset):
                report.sessions += pickle.loads(sessions)  # noqa: S301 - written by our own process
            self._memory[offset] = _FREE
        self._memory[0] = _STARTING
        return report


def _pickle_request(request: Request, size_max: int) -> bytes:
    """Pickle a request. Drop its arguments if they are too large or can't be pickled."""
    try:
        pickled = pickle.dumps(request.to_values())
    except Exception:  # noqa: BLE001 - pickling may raise anything
        pickled = b""
    if pickled and len(pickled) <= size_max:
        return pickled
    return pickle.dumps(request.copy(args=(), kwargs={}).to_values())
