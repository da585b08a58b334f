"""Workflows as programs see them: they start runs, and send messages to these runs.

A start, a query or an update has an ID like a task's, and its answer comes like a task's result.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import Any, Concatenate, Final, Generic, ParamSpec, TypeVar

from leveret.client import NotFound
from leveret.client.errors import is_passing
from leveret.client.tracing import traceparent
from leveret.histories import records
from leveret.histories.history import History
from leveret.histories.records import Record
from leveret.tasks.endpoint.batch import Batch
from leveret.tasks.endpoint.steps import Steps
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.ids import new_id
from leveret.tasks.result import AsyncResult
from leveret.tasks.routing import Queue
from leveret.tasks.signature import Caller

from . import messages
from .errors import UnknownRun, reason_of
from .flow import WAIT_MAX_S, Definition, Flow
from .replay import Replay
from .sources import Source, Translate

P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F", bound=Translate)
ANSWER_WITHIN_S: Final = 30.0
CLOCKS_APART_MS: Final = 60_000


class Workflow(Definition, Generic[P, T]):
    """A workflow, made by `App.workflow`."""

    def __init__(
        self,
        app: Caller,
        function: Callable[Concatenate[Flow, P], Coroutine[Any, Any, T]],
        name: str,
        keep: float | None = None,
    ) -> None:
        super().__init__(function, name)
        if keep is not None and not 0 <= keep <= WAIT_MAX_S:
            raise ValueError(
                f"the option 'keep' must be between 0 and {WAIT_MAX_S} seconds, not {keep}"
            )
        self.app = app
        self.sources: list[Source] = []
        self._keep = keep
        self.__doc__ = function.__doc__

    def __repr__(self) -> str:
        return f"<@workflow: {self.name}>"

    @property
    def keep_s(self) -> float:
        """How long a run is kept after its end."""
        keep = self.app.conf.result_expires if self._keep is None else self._keep
        return min(float(keep or 0), WAIT_MAX_S)

    def delay(self, *args: P.args, **kwargs: P.kwargs) -> Run[T]:
        """Start a run, and return it.

        Raises:
            TypeError: the arguments don't fit the function.
            OperationalError: the broker didn't confirm the start.
        """
        return self.start(new_id(), *args, **kwargs)

    def start(self, id: str | int, /, *args: P.args, **kwargs: P.kwargs) -> Run[T]:  # noqa: A002 - as of a result
        """Start the run with this ID, or return it if it exists."""
        run, batch = self._start(id, args, kwargs)
        self.app._send(batch)
        return run

    async def send(self, *args: P.args, **kwargs: P.kwargs) -> Run[T]:
        """Like `delay`, for trio or asyncio."""
        return await self.start_async(new_id(), *args, **kwargs)

    async def start_async(self, id: str | int, /, *args: P.args, **kwargs: P.kwargs) -> Run[T]:  # noqa: A002 - as above
        """Like `start`, for trio or asyncio."""
        run, batch = self._start(id, args, kwargs)
        await self.app._send_async(batch)
        return run

    def run(self, id: str | int) -> Run[T]:  # noqa: A002 - as above
        """Return the run with this ID, which may have been started anywhere."""
        return Run(self, str(id))

    def signal_from(self, queue: Queue | str) -> Callable[[F], F]:
        """Turn the messages of a queue into signals: `@order.signal_from(queue)`.

        The signal has the function's name. The function gets a message, and returns the run's ID
        and the payload, or None to skip the message.
        """

        def add(translate: F) -> F:
            source = Queue(queue) if isinstance(queue, str) else queue
            self.sources.append(Source(self.name, source, translate.__name__, translate))
            return translate

        return add

    def misfit(self, history: History, id_: str) -> str | None:
        """Return why this code can't continue a run, or None if it can. No step is done."""
        if history.start is None or history.end is not None:
            return None
        replay = Replay(history, self.app.conf)
        try:
            self.begin(replay, id_)
            replay.catch_up(len(history.events))
        except (Exception, SystemExit) as error:  # noqa: BLE001 - a worker would pause the run
            return reason_of(error)
        finally:
            replay.scheduler.close()
        return None

    def _start(self, id_: str | int, args: Any, kwargs: Any) -> tuple[Run[T], Batch]:
        self.check(args, kwargs)
        run = self.run(id_)
        start = Record(
            records.START, new_id(), reply_to=self.app.reply_to(), traceparent=traceparent()
        )
        batch = run._batch(
            messages.with_value(start, [args, kwargs], self.app.conf.task_serializer)
        )
        run._result = self.app.AsyncResult(start.id)
        return run, batch


class Run(Generic[T]):
    """A run of a workflow.

    Its methods raise `UnknownRun` if there is no such run, and `OperationalError` if the broker
    doesn't take their message. Those with a `timeout` raise `TimeoutError`.
    """

    _await_is_optional = True  # so a consumer's handler may return it

    def __init__(self, workflow: Workflow[..., T], id_: str) -> None:
        self.id = id_
        self._queue = records.history(workflow.name, id_)
        self._workflow = workflow
        self._app = workflow.app
        self._result: AsyncResult[T] | None = None
        """The answer to the start, if it was sent from here."""

    def __repr__(self) -> str:
        return f"<Run of {self._workflow.name}: {self.id}>"

    def result(self, timeout: float | None = None) -> T:
        """Wait for the end of the run. Return its value, or raise its exception."""
        if self._result is not None:
            return self._result.get(timeout)
        watch = self._record(records.WATCH)
        if timeout is not None:
            watch.due_ms = messages.now_ms() + int(timeout * 1000) + CLOCKS_APART_MS
        value: T = self._ask(watch, timeout)
        return value

    def __await__(self) -> Generator[Any, None, T]:
        if self._result is not None:
            return self._result.__await__()
        return self._ask_async(self._record(records.WATCH)).__await__()

    def signal(self, name: str, payload: object = True) -> None:  # noqa: FBT002 - any value
        """Send a signal. The run may wait for it now or later."""
        self._send(self._record(records.SIGNAL, name, payload))

    async def signal_async(self, name: str, payload: object = True) -> None:  # noqa: FBT002 - any value
        """Like `signal`, for trio or asyncio."""
        await self._send_async(self._record(records.SIGNAL, name, payload))

    def update(self, name: str, payload: object = True, *, timeout: float = ANSWER_WITHIN_S) -> Any:  # noqa: FBT002 - any value
        """Send a signal, and return what the run passes to `flow.answer` for it."""
        return self._ask(self._record(records.SIGNAL, name, payload), timeout)

    async def update_async(self, name: str, payload: object = True) -> Any:  # noqa: FBT002 - any value
        """Like `update`, for trio or asyncio."""
        return await self._ask_async(self._record(records.SIGNAL, name, payload))

    def query(self, name: str, *args: object, timeout: float = ANSWER_WITHIN_S) -> Any:
        """Call a function that the run has marked with `@flow.query`, and return its value."""
        return self._ask(self._record(records.QUERY, name, args), timeout)

    async def query_async(self, name: str, *args: object) -> Any:
        """Like `query`, for trio or asyncio."""
        return await self._ask_async(self._record(records.QUERY, name, args))

    def status(self, *, timeout: float = ANSWER_WITHIN_S) -> str:
        """Ask a worker whether the run is RUNNING or PAUSED, or ended with SUCCESS or FAILURE."""
        return str(self.query("", timeout=timeout))

    async def status_async(self) -> str:
        """Like `status`, for trio or asyncio."""
        return str(await self.query_async(""))

    def cancel(self, *, force: bool = False) -> None:
        """Raise `Cancelled` in the run, so that it can undo what it has done.

        force: don't wait for the calls that are under way, even if they clean up.
        """
        self._send(self._record(records.CANCEL, records.FORCED if force else ""))

    async def cancel_async(self, *, force: bool = False) -> None:
        """Like `cancel`, for trio or asyncio."""
        await self._send_async(self._record(records.CANCEL, records.FORCED if force else ""))

    def _record(self, kind: str, name: str = "", value: object = None) -> Record:
        if not isinstance(name, str):
            raise TypeError(f"the name of a signal or a query must be a string, not {name!r}")
        return messages.with_value(
            Record(kind, new_id(), name=name), value, self._app.conf.task_serializer
        )

    def _batch(self, record: Record) -> Batch:
        batch = Batch()
        batch.messages.append(messages.to_run(record, self._queue))
        return batch

    def _send(self, record: Record) -> None:
        self._app._ask(self._exists())
        self._app._send(self._batch(record))

    async def _send_async(self, record: Record) -> None:
        await self._app._ask_async(self._exists())
        await self._app._send_async(self._batch(record))

    def _answer_to(self, record: Record) -> AsyncResult[Any]:
        record.reply_to = self._app.reply_to()
        if record.reply_to is None:
            raise ImproperlyConfigured(
                "this app cannot receive answers from workflows, because it has no result "
                "backend. Create the app with backend='rpc://'"
            )
        answer: AsyncResult[Any] = self._app.AsyncResult(record.id)
        return answer

    def _ask(self, record: Record, timeout: float | None) -> Any:
        answer = self._answer_to(record)
        self._send(record)
        return answer.get(timeout)

    async def _ask_async(self, record: Record) -> Any:
        answer = self._answer_to(record)
        await self._send_async(record)
        return await answer

    def _exists(self) -> Steps:
        try:
            yield "declare_queue", {"name": self._queue, "passive": True}
        except NotFound as error:
            if is_passing(error):
                raise
            raise UnknownRun.named(self._queue) from None
        return None
