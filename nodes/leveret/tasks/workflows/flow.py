"""`flow`, the first argument of each workflow, which does the steps."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import Any, Final, NoReturn, TypeVar
from uuid import UUID

from leveret.tasks.endpoint.awaiting import on_asyncio
from leveret.tasks.parameters import signature_of
from leveret.tasks.runnable import Runnable

from .nursery import Nursery
from .replay import Replay
from .scheduler import Kind, Step, wait

WAIT_MAX_S: Final = 10 * 365 * 86_400
"""The longest time for which the broker delays a message."""
F = TypeVar("F", bound=Callable[..., object])


class Definition:
    """The function of a workflow, under its name."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        if not inspect.iscoroutinefunction(function):
            raise TypeError(f"workflow {name} must be defined with `async def`")
        if "/" in name:
            raise ValueError(f"the name of a workflow must not contain a slash: {name!r}")
        self.function = function
        self.name = name
        self._parameters = signature_of(function)

    def __call__(self, *_: object, **__: object) -> NoReturn:
        raise TypeError(
            f"workflow {self.name} can't be called directly. Start it with .delay(…). Inside "
            "another workflow, use flow.call"
        )

    def check(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Raise TypeError if the function doesn't take these arguments."""
        try:
            self._parameters.bind(None, *args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self.name}(): {error}") from None

    def begin(self, replay: Replay, id_: str) -> None:
        """Run the function of a run up to its first steps."""
        replay.begin(partial(self.function, Flow(self, replay, id_)))


class Flow:
    """The first argument of each workflow. `id` is the ID of the run."""

    def __init__(self, workflow: Definition, replay: Replay, id_: str) -> None:
        assert replay.history.start is not None
        self.id = id_
        self._workflow = workflow
        self._replay = replay
        self._scheduler = replay.scheduler
        seed = f"{replay.history.start.id} {replay.history.restarts}"
        self._random = Random(seed)  # noqa: S311 - each replay needs the same numbers

    @property
    def key(self) -> str:
        """The idempotency key of the next step: a UUID that is the same in each try.

        If the step is a task or a workflow, this is its ID.
        """
        return self._replay.history.key(self._scheduler.branch.next_place())

    async def call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a function, a task or another workflow as a step, and return its recorded result.

        A function runs in the worker of the run: in a thread, or on trio if it is an `async def`.
        """
        if not callable(function):
            raise TypeError(f"flow.call takes a function, a task or a workflow, not {function!r}")
        kind: Kind = "function"
        if isinstance(function, Runnable | Definition):
            function.check(args, kwargs)
            kind, name = "task" if isinstance(function, Runnable) else "workflow", function.name
        else:
            name = _name_of(function)
        return await self._step(kind, name, call=partial(function, *args, **kwargs))

    async def call_asyncio(
        self, function: Callable[..., Awaitable[Any]], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Run an `async def` on asyncio as a step. All such steps of a worker share one loop."""
        call = partial(on_asyncio, partial(function, *args, **kwargs))
        return await self._step("function", _name_of(function), call=call)

    async def sleep(self, seconds: float) -> None:
        """Wait for up to ten years. Meanwhile, the run is in no worker's memory."""
        await self._step("sleep", "sleep", seconds=_checked(seconds))

    async def wait_for(self, signal: str, *, timeout: float | None = None) -> Any:  # noqa: ASYNC109 - recorded time
        """Wait for a signal or an update, and return its payload; None after `timeout` seconds.

        If the signal has arrived before, this returns at once.
        """
        seconds = None if timeout is None else _checked(timeout)
        place = self._scheduler.next_place()
        unread = self._scheduler.take_signal(signal, place)
        if unread is not None:
            return unread.unwrap()
        return await wait(Step(place, "signal", f"wait for {signal}", None, signal, seconds))

    async def answer(self, value: object) -> None:
        """Answer the update that `wait_for` has returned last. An exception is raised there.

        If that was a plain signal, nobody gets the answer.
        """
        branch = self._scheduler.branch
        update, branch.signal = branch.signal, None
        await self._step("answer", "answer", call=partial(lambda: value), update=update)

    def query(self, function: F) -> F:
        """Answer the queries that have this function's name: `@flow.query`.

        The function must only read the run's variables.
        """
        if inspect.iscoroutinefunction(function):
            raise TypeError(
                "a query must be defined with `def`, not `async def`. A query only reads the "
                "workflow's variables, and must not wait for anything"
            )
        self._replay.queries[function.__name__] = function
        return function

    def version(self, name: str, *, retired: bool = False) -> bool:
        """Return False if the run has passed this place before the call was added, else True.

        retired: no open run needs the old code any more, and the call will be removed.
        """
        return self._replay.version(name, is_retired=retired)

    async def restart(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Start the workflow's function again, with these arguments and a fresh history.

        The run keeps its ID and its unread signals.
        """
        if self._scheduler.branch.place or self._scheduler.has_branches:
            raise RuntimeError(
                "flow.restart can't be used inside a nursery: call it after the nursery's `async "
                "with` block"
            )
        self._workflow.check(args, kwargs)
        await self._step("restart", "restart", call=partial(self._workflow, *args, **kwargs))
        raise AssertionError(
            "the workflow continued after flow.restart(), which should never return; please "
            "report this"
        )

    def open_nursery(self) -> Nursery:
        """Do steps side by side: `async with flow.open_nursery() as nursery`, as with trio."""
        return Nursery(self._scheduler)

    def now(self) -> datetime:
        """Return the time of the run's latest record, which is the same in each replay."""
        return datetime.fromtimestamp(self._replay.now_ms / 1000, UTC)

    def random(self) -> float:
        """Return a random number from 0 to 1, which is the same in each replay."""
        return self._random.random()

    def uuid(self) -> UUID:
        """Return a random UUID, which is the same in each replay."""
        return UUID(int=self._random.getrandbits(128), version=4)

    def _step(self, kind: Kind, name: str, **fields: Any) -> Awaitable[Any]:
        return wait(Step(self._scheduler.next_place(), kind, name, **fields))


def _name_of(function: Callable[..., object]) -> str:
    while isinstance(function, partial):
        function = function.func
    return getattr(function, "__name__", type(function).__name__)


def _checked(seconds: float) -> float:
    if not 0 <= seconds <= WAIT_MAX_S:
        raise ValueError(
            f"a workflow's waiting time must be between 0 and {WAIT_MAX_S} seconds, not {seconds}"
        )
    return seconds
