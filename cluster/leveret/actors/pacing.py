"""Shares the event loop between the clients whose work is expensive, and all others.

Work whose cost a client controls runs in *slices*, and each slice is timed. Once slices have taken
`SLICE_S` together, further expensive ones wait until the loop has served everybody else. So the
delay for a cheap request doesn't grow with the number of expensive clients.

A simulated clock stands still during a slice, so nothing waits there; nor does it without a loop.
"""

from __future__ import annotations

from heapq import heappop, heappush
from itertools import count
from typing import TYPE_CHECKING, Final, Self, TypeVar

import trio

from leveret.actors.turn import this_turn

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable

T = TypeVar("T")

SLICE_S: Final = 0.02
CHEAP_S: Final = 0.001
"""Work that is expected to take less never waits."""
PASSES: Final = 12
"""Passes of the loop between two slices: enough to read, store and confirm a message."""
UNKNOWN_S_PER_BYTE: Final = 1e-6
"""The expected cost of a client's work before it has been timed."""
S_PER_BYTE_MIN: Final = 1e-10
PENALTY: Final = 200
"""Cheaper work overtakes waiting work for so many times the cost of the latter."""


class _Scheduler:
    """The slices that wait, in one run of the loop."""

    def __init__(self) -> None:
        self.spent_s = 0.0
        """By slices, since everybody else was last served."""
        self._waiting: list[tuple[float, int, float, Callable[[], object]]] = []
        self._numbers = count()

    def add(self, since_s: float, cost_s: float, resume: Callable[[], object]) -> None:
        if not self._waiting:
            trio.lowlevel.spawn_system_task(self._run, name="pacing")
        rank = since_s + PENALTY * min(cost_s, 2 * SLICE_S)
        heappush(self._waiting, (rank, next(self._numbers), cost_s, resume))

    async def _run(self) -> None:
        while self._waiting:
            for _ in range(PASSES):
                await trio.lowlevel.checkpoint()
            self.spent_s = planned_s = 0.0
            while self._waiting and planned_s < SLICE_S:
                _, _, cost_s, resume = heappop(self._waiting)
                planned_s += cost_s
                resume()


_SCHEDULER: trio.lowlevel.RunVar[_Scheduler] = trio.lowlevel.RunVar("leveret pacing")


def _scheduler() -> _Scheduler:
    try:
        return _SCHEDULER.get()
    except LookupError:
        scheduler = _Scheduler()
        _SCHEDULER.set(scheduler)
        return scheduler
    except RuntimeError:
        return _Scheduler()


def _now_s() -> float:
    try:
        return trio.current_time()
    except RuntimeError:
        return 0.0


class Pacer:
    """Paces one kind of work for one client. Run each slice in `with pacer.timing(size_bytes)`."""

    __slots__ = ("_began_s", "_is_next", "_s_per_byte", "_scheduler", "_size_bytes")

    def __init__(self) -> None:
        self._scheduler = _scheduler()
        self._s_per_byte = UNKNOWN_S_PER_BYTE
        self._is_next = False
        self._began_s = 0.0
        self._size_bytes = 1

    @property
    def affordable_bytes(self) -> int:
        """How many bytes of this work are expected to take two slices."""
        return int(2 * SLICE_S / self._s_per_byte)

    def must_wait(self, size_bytes: int) -> bool:
        """Say whether a slice for so many bytes has to `wait` or `defer` first."""
        if self._is_next:
            self._is_next = False
            return False
        return self._scheduler.spent_s > SLICE_S and size_bytes * self._s_per_byte > CHEAP_S

    def defer(
        self, size_bytes: int, resume: Callable[[], object], since_s: float | None = None
    ) -> None:
        """Call `resume`, which must not raise, when it is the turn of the next slice.

        since_s: when the work began, if it holds much memory. It then ends before newer work.
        """

        def allow() -> None:
            self._is_next = True
            resume()

        if since_s is None:
            self._scheduler.add(trio.current_time(), size_bytes * self._s_per_byte, allow)
        else:
            self._scheduler.add(since_s, 2 * SLICE_S, allow)

    async def wait(self, size_bytes: int) -> None:
        """Wait for the turn of the next slice."""
        allowed = trio.Event()
        self.defer(size_bytes, allowed.set)
        await allowed.wait()

    async def admit(self, size_bytes: int) -> Self:
        """Wait if the next slice has to, and then do as `timing`. A checkpoint only if it waits."""
        while self.must_wait(size_bytes):
            await self.wait(size_bytes)
        return self.timing(size_bytes)

    def timing(self, size_bytes: int) -> Self:
        """Return the context manager that times a slice."""
        self._size_bytes = size_bytes or 1
        return self

    def __enter__(self) -> None:
        self._began_s = _now_s()

    def __exit__(self, *_: object) -> None:
        took_s = _now_s() - self._began_s
        self._scheduler.spent_s += took_s
        # The estimate falls slowly, so that one cheap slice doesn't hide the expensive ones.
        self._s_per_byte = max(took_s / self._size_bytes, self._s_per_byte / 2, S_PER_BYTE_MIN)


def is_slice_over() -> bool:
    """Say whether the actors' turn has lasted for a slice, counted from its first such question."""
    now_s = _now_s()
    return now_s > 0 and now_s - this_turn().now_s() > SLICE_S


class _Paced:
    """See `paced`. It is no generator, because a loop that ends early wouldn't close one."""

    def __init__(self, items: Iterable[object]) -> None:
        self._items = iter(items)
        self._began_s = trio.current_time()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> object:
        took_s = trio.current_time() - self._began_s
        if took_s > SLICE_S:
            allowed = trio.Event()
            _scheduler().add(trio.current_time(), SLICE_S, allowed.set)
            await allowed.wait()
            self._began_s = trio.current_time()
        for item in self._items:
            return item
        raise StopAsyncIteration


def paced(items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate with `async for`, and let others be served whenever the loop has run for a slice."""
    return _Paced(items)  # type: ignore[return-value]
