"""`Flow`, the first argument of each workflow, which executes and records its steps."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import Any, Final, NoReturn, TypeVar
from uuid import UUID

from leveret.tasks.endpoint.shared_loop import run_on_asyncio
from leveret.tasks.runtime.runnable import RunnableTask
from leveret.tasks.support.introspection import signature_of

from .nursery import Nursery
from .replay import Replay
from .scheduler import Step, StepKind, suspend_branch

WAIT_MAX_S: Final = 10 * 365 * 86_400
"""The maximum duration of a workflow's wait, which is the longest delay that the broker
supports."""
F = TypeVar("F", bound=Callable[..., object])


class WorkflowDefinition:
    """A workflow's function and name."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        if not inspect.iscoroutinefunction(function):
            raise TypeError(f"workflow {name} must be defined with `async def`")
        if "/" in name:
            raise ValueError(f"the name of a workflow must not contain a slash: {name!r}")
        self.function = function
        self.name = name
        self._signature = signature_of(function)

    def __call__(self, *_: object, **__: object) -> NoReturn:
        raise TypeError(
            f"workflow {self.name} can't be called directly. Start it with .delay(…). Inside "
            "another workflow, use flow.call"
        )

    def check(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Raise TypeError if the function doesn't take these arguments."""
        try:
            self._signature.bind(None, *args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self.name}(): {error}") from None

    def begin(self, replay: Replay, id_: str) -> None:
        """Start a run's workflow function, and execute it until it waits for a step."""
        replay.start_workflow(partial(self.function, Flow(self, replay, id_)))


class Flow:
    """The object through which a workflow runs its steps, passed as its first argument.

    `id` is the ID of the run.
    """

    def __init__(self, workflow: WorkflowDefinition, replay: Replay, id_: str) -> None:
        assert replay.history.start is not None
        self.id = id_
        self._workflow = workflow
        self._replay = replay
        self._scheduler = replay.scheduler
        seed = f"{replay.history.start.id} {replay.history.restart_count}"
        self._random = Random(seed)  # noqa: S311 - each replay needs the same numbers

    @property
    def key(self) -> str:
        """The idempotency key of the next step: a UUID that is the same in each attempt.

        If the step is a task or a workflow, this is its ID.
        """
        return self._replay.history.step_key(self._scheduler.running_branch.peek_step_id())

    async def call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a function, a task or another workflow as a step, and return its recorded result.

        A function runs in the worker of the run: in a thread, or like an `async def` task.
        """
        if not callable(function):
            raise TypeError(f"flow.call takes a function, a task or a workflow, not {function!r}")
        kind: StepKind = "function"
        if isinstance(function, RunnableTask | WorkflowDefinition):
            function.check(args, kwargs)
            kind, name = "task" if isinstance(function, RunnableTask) else "workflow", function.name
        else:
            name = _function_name(function)
        return await self._await_step(kind, name, call=partial(function, *args, **kwargs))

    async def call_asyncio(
        self, function: Callable[..., Awaitable[Any]], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Run an `async def` on asyncio as a step. All such steps of a worker share one loop."""
        call = partial(run_on_asyncio, partial(function, *args, **kwargs))
        return await self._await_step("function", _function_name(function), call=call)

    async def sleep(self, seconds: float) -> None:
        """Wait for the given number of seconds, at most ten years.

        A sleeping run doesn't occupy any worker's memory.
        """
        await self._await_step("sleep", "sleep", seconds=_validate_wait(seconds))

    async def wait_for(self, signal: str, *, timeout: float | None = None) -> Any:  # noqa: ASYNC109 - recorded time
        """Wait for a signal or an update, and return its payload, or None after `timeout` seconds.

        If the signal has arrived before, this returns at once.
        """
        seconds = None if timeout is None else _validate_wait(timeout)
        step_id = self._scheduler.next_step_id()
        unread = self._scheduler.take_signal(signal, step_id)
        if unread is not None:
            return unread.unwrap()
        return await suspend_branch(
            Step(step_id, "signal", f"wait for {signal}", None, signal, seconds)
        )

    async def answer(self, value: object) -> None:
        """Send `value` as the reply to the update that `wait_for` returned last.

        If `value` is an exception, it is raised in the caller of `Run.update`. If `wait_for`
        returned a plain signal, the reply is discarded.
        """
        branch = self._scheduler.running_branch
        update, branch.unanswered_signal = branch.unanswered_signal, None
        await self._await_step("answer", "answer", call=partial(lambda: value), update=update)

    def query(self, function: F) -> F:
        """Register a query handler under the function's name. Use it as `@flow.query`.

        The function must only read the run's variables.
        """
        if inspect.iscoroutinefunction(function):
            raise TypeError(
                "a query must be defined with `def`, not `async def`. A query only reads the "
                "workflow's variables, and must not wait for anything"
            )
        self._replay.query_handlers[function.__name__] = function
        return function

    def version(self, name: str, *, retired: bool = False) -> bool:
        """Return whether this run should use the new code of the change called `name`.

        The result is False if the run passed this point before the `version` call was added to the
        code.

        retired: no open run needs the old code any more, and the call will be removed.
        """
        return self._replay.version(name, is_retired=retired)

    async def restart(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Start the workflow's function again, with these arguments and a fresh history.

        The run keeps its ID and its unread signals.
        """
        if self._scheduler.running_branch.branch_id or self._scheduler.has_branches:
            raise RuntimeError(
                "flow.restart can't be used inside a nursery: call it after the nursery's `async "
                "with` block"
            )
        self._workflow.check(args, kwargs)
        await self._await_step("restart", "restart", call=partial(self._workflow, *args, **kwargs))
        raise AssertionError(
            "the workflow continued after flow.restart(), which should never return; please "
            "report this"
        )

    def open_nursery(self) -> Nursery:
        """Run steps concurrently: `async with flow.open_nursery() as nursery`, as in trio."""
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

    def _await_step(self, kind: StepKind, name: str, **fields: Any) -> Awaitable[Any]:
        return suspend_branch(Step(self._scheduler.next_step_id(), kind, name, **fields))


def _function_name(function: Callable[..., object]) -> str:
    while isinstance(function, partial):
        function = function.func
    return getattr(function, "__name__", type(function).__name__)


def _validate_wait(seconds: float) -> float:
    if not 0 <= seconds <= WAIT_MAX_S:
        raise ValueError(
            f"a workflow's waiting time must be between 0 and {WAIT_MAX_S} seconds, not {seconds}"
        )
    return seconds
