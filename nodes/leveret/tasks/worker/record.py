"""What a worker runs, in memory that outlives its process.

The parent of a worker makes it, see `leveret.cli.tasks.parent`. If the worker's process dies, the
next one reads here:

- which tasks may have killed it,
- which tasks nobody else will tell the end of, since their messages were acknowledged before they
  began,
- which results callers have that aren't stored yet: those tasks must not run again.
"""

from __future__ import annotations

import json
import pickle
from dataclasses import dataclass, field
from mmap import mmap
from typing import Final

from leveret.tasks.endpoint.batch import Outgoing
from leveret.tasks.message import Request

from .finished import run_of

SLOTS: Final = 512
"""Tasks at a time that are noted; of more nobody is suspected."""
SLOT_BYTES: Final = 256 * 1024
"""What is not written takes no memory."""
_HEAD: Final = 5
"""Octets before what is written: whether it counts, and how long it is."""
_STARTING, _LISTENING, _READY, _OVER = range(4)
_FREE, _RUNS, _ANSWERED = range(3)


@dataclass
class Lost:
    """What ran when a worker's process died.

    how: it died. suspects: the tasks that ran in it, each by its run and its name. acknowledged:
    tasks, pickled, whose messages are gone. answers: results that callers have, each a pickled
    routing key, content header and body. is_told: other workers know the suspects and can find
    the results.
    """

    how: str = ""
    suspects: list[tuple[str, str]] = field(default_factory=list)
    acknowledged: list[bytes] = field(default_factory=list)
    answers: list[bytes] = field(default_factory=list)
    is_told: bool = False


class Record:
    """Notes what one worker runs; any of its threads may.

    Examples:
        >>> from leveret.tasks.message import Request
        >>> record = Record()
        >>> request = Request("farm.add", "7")
        >>> record.begins(request, is_here=True, is_acknowledged=False)
        >>> record.ends(request)
        >>> record.taken("signal 9").suspects
        []
    """

    def __init__(self) -> None:
        self._memory = mmap(-1, (SLOTS + 1) * SLOT_BYTES)  # the first slot is for the two below
        self._free = [slot * SLOT_BYTES for slot in range(SLOTS, 0, -1)]
        self._slots: dict[int, int] = {}
        """Where tasks are noted, by the identity of their requests."""

    @property
    def is_listening(self) -> bool:
        """Whether its process takes signals from its parent."""
        return self._memory[0] >= _LISTENING

    @property
    def has_begun(self) -> bool:
        """Whether the worker takes tasks, or has."""
        return self._memory[0] >= _READY

    @property
    def is_over(self) -> bool:
        """Whether its process ends in order."""
        return self._memory[0] == _OVER

    def listen(self) -> None:
        """Note that its process takes signals from its parent."""
        self._memory[0] = _LISTENING

    def begin(self) -> None:
        """Note that the worker takes tasks."""
        self._memory[0] = _READY

    def end(self) -> None:
        """Note that its process ends in order."""
        self._memory[0] = _OVER

    @property
    def urls(self) -> list[str]:
        """Where the worker's broker is; empty as long as that isn't known."""
        found: list[str] = json.loads(self._read(1) or b"[]")
        return found

    @urls.setter
    def urls(self, urls: list[str]) -> None:
        self._write(1, json.dumps(urls).encode())

    def _read(self, start: int) -> bytes:
        size = int.from_bytes(self._memory[start + 1 : start + _HEAD])
        return self._memory[start + _HEAD : start + _HEAD + size] if self._memory[start] else b""

    def _write(self, start: int, value: bytes, state: int = _RUNS) -> None:
        head = bytes([state]) + len(value).to_bytes(_HEAD - 1)
        self._memory[start : start + _HEAD + len(value)] = head + value

    def begins(self, request: Request, *, is_here: bool, is_acknowledged: bool) -> None:
        """Note a task that begins, unless the worker's death can neither be its fault nor end it.

        is_here: it runs in the worker's own process. is_acknowledged: so is its message.
        """
        if not self._free or not (is_here or is_acknowledged):
            return
        value = f"{run_of(request)}\n{request.task}\n".encode() if is_here else b"\n\n"
        if is_acknowledged:
            value += _pickled(request, SLOT_BYTES - _HEAD - len(value))
        if len(value) <= SLOT_BYTES - _HEAD:
            start = self._slots[id(request)] = self._free.pop()
            self._write(start, value)

    def answers(self, request: Request, result: Outgoing) -> None:
        """Note that a caller gets a result that isn't stored yet."""
        start = self._slots.get(id(request)) or (self._free.pop() if self._free else 0)
        if start:
            self._slots[id(request)] = start
            stored = result.routing_key, result.properties.encode(0), result.body
            self._write(start, pickle.dumps(stored), _ANSWERED)

    def ends(self, request: Request) -> None:
        """Note that a task is over; one that was not noted is nothing to worry about."""
        start = self._slots.pop(id(request), 0)
        if start:
            self._memory[start] = _FREE
            self._free.append(start)

    def taken(self, how: str) -> Lost:
        """Return what a dead worker has left, and begin again for the next one."""
        lost = Lost(how)
        for start in self._free:  # all of them, for the parent
            value = self._read(start)
            if self._memory[start] == _ANSWERED:
                lost.answers.append(value)
            elif value:
                run, name, pickled = value.split(b"\n", 2)
                if run:
                    lost.suspects.append((run.decode(), name.decode()))
                if pickled:
                    lost.acknowledged.append(pickled)
            self._memory[start] = _FREE
        self._memory[0] = _STARTING
        return lost


def _pickled(request: Request, most: int) -> bytes:
    """Return a task as octets; without its arguments if they are too long or cannot be written."""
    request = request.copy(tell=None)
    try:
        written = pickle.dumps(request)
    except Exception:  # noqa: BLE001 - a value may refuse in any way
        written = b""
    if written and len(written) <= most:
        return written
    return pickle.dumps(request.copy(args=(), kwargs={}))
