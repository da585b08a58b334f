"""The coroutines of one run, which only its records move on. Pure.

The same records in the same order must bring the code to the same place, so that another worker
can continue the run. trio starts sibling tasks in random order, so this module has its own small
scheduler: it runs the coroutines one after the other, until all of them wait for a record.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import coroutine
from typing import Any, Final, Literal

from outcome import Error, Outcome, Value

from leveret.histories.records import Record

from .errors import Cancelled, Mismatch

CANCELLED: Final = "the run was cancelled"
_HERE: Final = str(Path(__file__).parent)


Kind = Literal["function", "task", "workflow", "sleep", "signal", "answer", "restart"]


@dataclass(eq=False, slots=True)
class Step:
    """A step that a branch waits for.

    place: its position. 2 is the run's second step. 2.1.3 is the third step of the first branch
    of the nursery that is the second step. name: what a replay compares with the history.
    """

    place: str
    kind: Kind
    name: str
    call: partial[Any] | None = None
    """What to call, with the arguments."""
    signal: str | None = None
    seconds: float | None = None
    update: Record | None = None
    """The update that it answers."""
    after: int = 0
    """The number of the record that led to it."""
    begun: Record | None = None
    is_sent: bool = False
    is_cancelled: bool = False
    """Whether its branch was cancelled. The branch still waits for a call to end."""
    closed_by: int = 0
    """The number of the record that has ended it."""


@dataclass(eq=False)
class Branch:
    """A coroutine of the run."""

    place: str
    coroutine: Coroutine[Any, Any, Any]
    ended: Callable[[Branch, Outcome[Any]], None]
    steps: int = 0
    """How many steps it has begun."""
    waits: Step | Join | None = None
    is_to_cancel: bool = False
    """`Cancelled` is raised in it as soon as it waits."""
    has_heard: bool = False
    """Whether it was cancelled before. The steps that clean up must not be cancelled, too."""
    signal: Record | None = None
    """The signal that it received last, unless it has answered it."""

    def next_place(self) -> str:
        """Name the step that it begins next."""
        return f"{self.place}.{self.steps + 1}" if self.place else str(self.steps + 1)


@dataclass(eq=False)
class Join:
    """Waits for the branches of a nursery."""

    branches: dict[Branch, None] = field(default_factory=dict)
    is_cancelled: bool = False
    """Whether the branch that waits here was cancelled."""


@coroutine
def wait(wanted: Step | Join) -> Generator[Step | Join, Any, Any]:
    """Suspend the running branch, and return the outcome that it has waited for."""
    return (yield wanted)


class Scheduler:
    """Runs the branches. Its user gives it outcomes, and carries out the steps in `changed`."""

    def __init__(self) -> None:
        self.open: dict[str, Step] = {}
        """The steps without an outcome, by place."""
        self.changed: OrderedDict[Step, None] = OrderedDict()
        """Steps that were opened, changed or closed since the user last removed them."""
        self.outcome: Outcome[Any] | None = None
        """The result of the whole run."""
        self.position = 0
        """The number of the record that moves the code on."""
        self.current: Branch | None = None
        """The branch whose code runs now."""
        self.unread: dict[str, deque[tuple[Record, object]]] = {}
        """Signals that no branch has waited for yet, by name."""
        self._waiting: dict[str, Branch] = {}
        self._listening: dict[str, dict[Step, None]] = {}
        self._over: set[str] = set()
        """The places of steps that have an outcome, or no longer need one."""
        self._ready: deque[tuple[Branch, Outcome[Any]]] = deque()
        self._root: Branch | None = None
        self._alive: dict[Branch, None] = {}

    # Records

    @property
    def has_begun(self) -> bool:
        """Whether the workflow's function was called."""
        return self._root is not None

    def begin(self, main: Coroutine[Any, Any, Any]) -> None:
        """Run the workflow's function up to its first steps."""
        self._root = Branch("", main, self._end)
        self.start(self._root)
        self._go()

    def find(self, place: str, name: str) -> Step | None:
        """Return the step that a record is about, or None if the step is over.

        Raises:
            Mismatch: the code has another step there, or none.
        """
        if place in self._over:
            return None
        step = self.open.get(place)
        if step is None or step.name != name:
            raise Mismatch(self._differs(place, name, step))
        return step

    def settle(self, step: Step, outcome: Outcome[Any]) -> None:
        """Continue with the outcome of a step."""
        if step.is_cancelled and isinstance(outcome, Error):
            # One exception is enough: a second one would interrupt the clean-up.
            self._waiting[step.place].is_to_cancel = False
            outcome = Error(Cancelled(CANCELLED))
        self._resume(step, outcome)
        self._go()

    def signal(self, record: Record, payload: object) -> None:
        """Give a signal to the first branch that waits for it, or keep it for the next one."""
        step = next(iter(self._listening.get(record.name, ())), None)
        if step is None:
            self.unread.setdefault(record.name, deque()).append((record, payload))
        else:
            self._waiting[step.place].signal = record
            self.settle(step, Value(payload))

    def cancel(self, *, is_forced: bool) -> None:
        """Raise `Cancelled` in the run. is_forced: at once, and even if it is cleaning up."""
        if self._root is None or self.outcome is not None:
            return
        abandoned = list(self.open.values()) if is_forced else []
        self.cancel_branch(self._root)
        for step in abandoned:
            if step.place in self.open:
                self._waiting[step.place].is_to_cancel = False
                self._resume(step, Error(Cancelled(CANCELLED)))
        self._go()

    def close(self) -> None:
        """Close the coroutines; another replay will continue the run."""
        self._ready.clear()
        for branch in reversed(self._alive):
            with suppress(Exception):  # a `finally` that wants a step gets none
                branch.coroutine.close()

    # For the code of the run

    def start(self, branch: Branch) -> None:
        """Start a branch when it is its turn."""
        self._alive[branch] = None
        self._ready.append((branch, Value(None)))

    @property
    def branch(self) -> Branch:
        """The branch whose code runs now.

        Raises:
            RuntimeError: the caller is not the code of the run.
        """
        if self.current is None:
            raise RuntimeError("the `flow` object can be used only inside its workflow's function")
        return self.current

    @property
    def has_branches(self) -> bool:
        """Whether a branch of a nursery is still running."""
        return len(self._alive) > 1

    def next_place(self) -> str:
        """Return the place of the step that the running branch begins now."""
        branch = self.branch
        place = branch.next_place()
        branch.steps += 1
        return place

    def take_signal(self, name: str, place: str) -> Outcome[Any] | None:
        """Take the oldest unread signal of this name, unless the branch is being cancelled."""
        unread = self.unread.get(name)
        if not unread or self.branch.is_to_cancel:
            return None
        self._over.add(place)
        self.branch.signal, payload = unread.popleft()
        return Value(payload)

    def cancel_branch(self, branch: Branch) -> None:
        """Raise `Cancelled` in a branch, but only the first time."""
        if not branch.has_heard:
            branch.has_heard = True
            self.interrupt(branch)

    def interrupt(self, branch: Branch) -> None:
        """Raise `Cancelled` in a branch, or in the branches that it waits for.

        A call ends first, because the code can undo only what it knows about.
        """
        waits = branch.waits
        if isinstance(waits, Join):
            waits.is_cancelled = True
            for one in list(waits.branches):
                self.cancel_branch(one)
        elif waits is None:
            branch.is_to_cancel = True
        elif waits.call is None:
            self._resume(waits, Error(Cancelled(CANCELLED)))
        else:
            branch.is_to_cancel = waits.is_cancelled = True
            self.changed[waits] = None

    def joined(self, branch: Branch) -> None:
        """Continue a branch that has waited for others."""
        branch.waits = None
        self._ready.append((branch, Value(None)))

    def _resume(self, step: Step, outcome: Outcome[Any]) -> None:
        branch = self._waiting.pop(step.place)
        del self.open[step.place]
        self._over.add(step.place)
        self.changed[step] = None
        step.closed_by = self.position
        step.is_cancelled |= isinstance(outcome, Error) and isinstance(outcome.error, Cancelled)
        if step.signal is not None:
            del self._listening[step.signal][step]
        branch.waits = None
        self._ready.append((branch, outcome))

    def _go(self) -> None:
        """Run the branches until all of them wait."""
        while self._ready:
            branch, given = self._ready.popleft()
            self.current = branch
            try:
                wanted: object = given.send(branch.coroutine)  # type: ignore[arg-type]  # it has the methods
            except StopIteration as end:
                self._ended(branch, Value(end.value))
            except Exception as error:  # noqa: BLE001 - the program's own
                self._ended(branch, Error(error))
            else:
                self._wait(branch, wanted)
            finally:
                self.current = None

    def _ended(self, branch: Branch, outcome: Outcome[Any]) -> None:
        del self._alive[branch]
        branch.ended(branch, outcome)

    def _wait(self, branch: Branch, wanted: object) -> None:
        if isinstance(wanted, Step):
            self.open[wanted.place] = wanted
            self._waiting[wanted.place] = branch
            self.changed[wanted] = None
            if wanted.signal is not None:
                self._listening.setdefault(wanted.signal, {})[wanted] = None
            branch.waits, wanted.after = wanted, self.position
        elif isinstance(wanted, Join):
            branch.waits = wanted
        else:
            refused = RuntimeError(
                "a workflow can await only methods of flow: use flow.sleep instead of trio.sleep, "
                "flow.open_nursery instead of trio.open_nursery, and flow.call for everything else"
            )
            self._ready.appendleft((branch, Error(refused)))
            return
        if branch.is_to_cancel:
            branch.is_to_cancel = False
            if isinstance(wanted, Step):
                self._resume(wanted, Error(Cancelled(CANCELLED)))
            else:
                self.interrupt(branch)

    def _end(self, _: Branch, outcome: Outcome[Any]) -> None:
        self.outcome = outcome

    def _differs(self, place: str, name: str, step: Step | None) -> str:
        said = f"the history has {name!r} as step {place}, but the code "
        if step is None and isinstance(self.outcome, Error):
            return f"{said}raises {self.outcome.error!r} before it"
        if step is None and self.outcome is not None:
            return f"{said}ends before it"
        if step is None:
            step = next(iter(self.open.values()), None)
        if step is None:
            return f"{said}doesn't get there"
        line = _line_of(self._waiting[step.place].coroutine)
        return f"{said}has {step.name!r} as step {step.place} ({line})"


def _line_of(waiting: Any) -> str:
    """Return where the program's own code waits."""
    found = "unknown line"
    while waiting is not None:
        frame = getattr(waiting, "cr_frame", None)
        if frame is not None and not frame.f_code.co_filename.startswith(_HERE):
            found = f"{frame.f_code.co_filename}:{frame.f_lineno}"
        waiting = getattr(waiting, "cr_await", None)
    return found
