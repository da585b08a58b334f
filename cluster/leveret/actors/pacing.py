"""Keeps clients with expensive requests from monopolizing the event loop.

If a client controls how expensive some work is, the work runs in timed *slices*. Once the slices
add up to `SLICE_S`, further expensive slices wait until the event loop has served the other tasks.
So the delay for a cheap request doesn't grow with the number of expensive clients.

A simulated clock doesn't advance during a slice, so slices never wait in a simulation. They never
wait outside an event loop either.
"""

from __future__ import annotations

from heapq import heappop, heappush
from itertools import count
from typing import TYPE_CHECKING, Final, Self, TypeVar

import trio

from leveret.actors.turn import current_turn

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable

T = TypeVar("T")

SLICE_S: Final = 0.02
CHEAP_WORK_S: Final = 0.001
"""Work never has to wait if it is expected to take less than this time."""
SHARED_WORK_S: Final = SLICE_S / 4
"""Work that is expected to take longer runs alone, so that its time is known exactly."""
LOOP_ITERATIONS_BETWEEN_SLICES: Final = 12
"""The number of event loop iterations between two slices. It is enough to read, store and confirm a
message."""
INITIAL_S_PER_BYTE: Final = 1e-6
"""The assumed processing time per byte, until a client's work has been measured."""
S_PER_BYTE_MIN: Final = 1e-10
COST_PENALTY_FACTOR: Final = 200
"""Waiting work is ranked by its arrival time plus its cost times this factor, so cheap work can
overtake expensive work for a limited time."""


class _SliceScheduler:
    """A priority queue of the time slices that wait to run. Each event loop has one."""

    def __init__(self) -> None:
        self.spent_s = 0.0
        """The time spent in slices since the event loop last served the other tasks."""
        self._waiting: list[tuple[float, int, float, Callable[[], object]]] = []
        self._tiebreaker = count()

    def add(self, started_s: float, cost_s: float, resume: Callable[[], object]) -> None:
        if not self._waiting:
            trio.lowlevel.spawn_system_task(self._run, name="pacing")
        rank = started_s + COST_PENALTY_FACTOR * min(cost_s, 2 * SLICE_S)
        heappush(self._waiting, (rank, next(self._tiebreaker), cost_s, resume))

    async def _run(self) -> None:
        while self._waiting:
            for _ in range(LOOP_ITERATIONS_BETWEEN_SLICES):
                await trio.lowlevel.checkpoint()
            self.spent_s = planned_s = 0.0
            while self._waiting and planned_s < SLICE_S:
                _, _, cost_s, resume = heappop(self._waiting)
                planned_s += cost_s
                resume()


_SCHEDULER: trio.lowlevel.RunVar[_SliceScheduler] = trio.lowlevel.RunVar("leveret pacing")


def _scheduler() -> _SliceScheduler:
    try:
        return _SCHEDULER.get()
    except LookupError:
        scheduler = _SliceScheduler()
        _SCHEDULER.set(scheduler)
        return scheduler
    except RuntimeError:
        return _SliceScheduler()


def _now_s() -> float:
    try:
        return trio.current_time()
    except RuntimeError:
        return 0.0


class Pacer:
    """Limits one client's share of the event loop for one kind of expensive work.

    Run each slice of the work in `with pacer.time_slice(size_bytes)`.
    """

    __slots__ = (
        "_estimated_s_per_byte",
        "_expected_s",
        "_is_admitted",
        "_scheduler",
        "_slice_bytes",
        "_started_s",
    )

    def __init__(self) -> None:
        self._scheduler = _scheduler()
        self._estimated_s_per_byte = INITIAL_S_PER_BYTE
        self._is_admitted = False
        self._started_s = self._expected_s = 0.0
        self._slice_bytes = 1

    @property
    def slice_budget_bytes(self) -> int:
        """The number of bytes that can probably be processed in two time slices."""
        return int(2 * SLICE_S / self._estimated_s_per_byte)

    def must_wait(self, size_bytes: int) -> bool:
        """Return whether the caller must `wait` or `defer` before processing `size_bytes`."""
        if self._is_admitted:
            self._is_admitted = False
            return False
        return (
            self._scheduler.spent_s > SLICE_S
            and size_bytes * self._estimated_s_per_byte > CHEAP_WORK_S
        )

    def try_share(self, size_bytes: int) -> bool:
        """Return whether `size_bytes` may be processed now, together with other clients' work.

        If so, the expected time counts as spent until `record` corrects it.
        """
        expected_s = size_bytes * self._estimated_s_per_byte
        if expected_s > SHARED_WORK_S or self.must_wait(size_bytes):
            return False
        self._scheduler.spent_s += expected_s
        self._expected_s = expected_s
        return True

    def defer(
        self, size_bytes: int, resume: Callable[[], object], since_s: float | None = None
    ) -> None:
        """Call `resume`, which must not raise, when the next slice may run.

        since_s: when the work started. Pass it for work that holds much memory, so that it finishes
            before newer work.
        """

        def allow() -> None:
            self._is_admitted = True
            resume()

        if since_s is None:
            self._scheduler.add(trio.current_time(), size_bytes * self._estimated_s_per_byte, allow)
        else:
            self._scheduler.add(since_s, 2 * SLICE_S, allow)

    async def wait(self, size_bytes: int) -> None:
        """Wait until the next slice may run."""
        allowed = trio.Event()
        self.defer(size_bytes, allowed.set)
        await allowed.wait()

    async def admit(self, size_bytes: int) -> Self:
        """Wait if the event loop is busy, then return a context manager that times the work.

        This is a trio checkpoint only if it waits.
        """
        while self.must_wait(size_bytes):
            await self.wait(size_bytes)
        return self.time_slice(size_bytes)

    def time_slice(self, size_bytes: int) -> Self:
        """Return a context manager that measures the time taken to process `size_bytes`."""
        self._slice_bytes = size_bytes or 1
        return self

    def __enter__(self) -> None:
        self._started_s = _now_s()

    def __exit__(self, *_: object) -> None:
        self.record(_now_s() - self._started_s, self._slice_bytes)

    def record(self, took_s: float, size_bytes: int) -> None:
        """Count a slice that the caller has timed itself."""
        self._scheduler.spent_s += took_s - self._expected_s
        self._expected_s = 0.0
        # The estimate falls slowly, so that one cheap slice doesn't hide the expensive ones.
        self._estimated_s_per_byte = max(
            took_s / size_bytes, self._estimated_s_per_byte / 2, S_PER_BYTE_MIN
        )


def is_time_slice_used_up() -> bool:
    """Return whether the actors have run for more than `SLICE_S` without yielding.

    The time is measured from the first call of `Turn.now_s` in the current run of the actors.
    """
    now_s = _now_s()
    return now_s > 0 and now_s - current_turn().now_s() > SLICE_S


class _PacedIterator:
    """The async iterator that `paced` returns.

    It is a class because an async generator wouldn't be closed after a `break`.
    """

    def __init__(self, items: Iterable[object]) -> None:
        self._items = iter(items)
        self._started_s = trio.current_time()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> object:
        took_s = trio.current_time() - self._started_s
        if took_s > SLICE_S:
            allowed = trio.Event()
            _scheduler().add(trio.current_time(), SLICE_S, allowed.set)
            await allowed.wait()
            self._started_s = trio.current_time()
        for item in self._items:
            return item
        raise StopAsyncIteration


def paced(items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate asynchronously, and yield to other tasks after each time slice."""
    return _PacedIterator(items)  # type: ignore[return-value]
