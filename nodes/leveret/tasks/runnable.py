"""A task as its worker sees it: a function with options and hooks, and the call that runs now.

`task.Task` adds what its callers use.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import ContextVar
from datetime import datetime, timedelta
from functools import cached_property, lru_cache, partial
from random import Random
from typing import Any, ClassVar, Final, Generic, ParamSpec, Protocol, TypeVar, cast

from . import clock, message, signals, states
from .exceptions import (
    MaxRetriesExceededError,
    OperationalError,
    Retry,
    TaskPredicate,
    TimeLimitExceeded,
    WorkerLostError,
)
from .message import Event, in_utc, moment
from .parameters import signature_of

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

_rng = Random()  # noqa: S311 - for the jitter of retries


class Runnable(Generic[P, R, T]):
    """What a worker runs. `R` is what the function gives when it is called here, `T` its value.

    One instance a process: what a call needs is in `request`.
    """

    name: str = ""
    abstract: ClassVar[bool] = True
    typing: bool = True
    """Whether a call checks its arguments before it is sent."""

    max_retries: int | None = 3
    default_retry_delay: float = 180.0
    autoretry_for: tuple[type[BaseException], ...] = ()
    dont_autoretry_for: tuple[type[BaseException], ...] = ()
    retry_kwargs: Mapping[str, Any] = {}
    retry_backoff: bool | float = False
    retry_backoff_max: float = 600.0
    retry_jitter: bool = True
    throws: tuple[type[BaseException], ...] = ()
    """Expected exceptions, which are logged without a traceback."""

    acks_late: bool | None = None
    """Acknowledge the message after the task has run. None means `task_acks_late`."""
    acks_on_failure: bool | None = None
    """If False, the message of a failed task is rejected, and may be dead-lettered.

    None means `task_acks_on_failure`, or else `acks_on_failure_or_timeout`.
    """
    acks_on_timeout: bool | None = None
    """If False, a task that reaches its time limit runs again. None means the setting."""
    acks_on_failure_or_timeout: bool | None = None
    """The default for both options. None means `task_acks_on_failure_or_timeout`."""
    reject_on_worker_lost: bool | None = None
    """Run the task again if its process dies. None means `task_reject_on_worker_lost`."""
    send_events: bool = True
    """Whether a worker that sends events also sends them for this task."""
    track_called: bool | None = None
    """Record each call while it is waiting. None means `task_track_called`."""
    track_started: bool | None = None
    ignore_result: bool | None = None
    store_errors_even_if_ignored: bool | None = None
    store_eager_result: bool | None = None
    """Whether eager calls store their results; None means `task_store_eager_result`."""
    trail: bool = True
    """Whether the tasks that it calls become the `children` of its result."""
    resultrepr_maxsize: int = 1024
    """How many characters of its result the log shows."""
    Request: Any = None
    """A subclass of `worker.request.Request`, or its name. The worker calls its hooks."""
    rate_limit: str | float | None = None
    time_limit: float | None = None
    soft_time_limit: float | None = None
    serializer: str | None = None
    compression: str | None = None
    priority: int | None = None
    expires: float | datetime | None = None
    delivery_mode: int | None = None
    queue: Any = None
    exchange: Any = None
    routing_key: str | None = None
    pool: str | None = None
    """Where the task runs: "threads" or "processes". None means the worker's pool."""

    pydantic: bool = False
    """Validate arguments that are annotated with a model, and serialize a returned model.

    See also `pydantic_strict`, `pydantic_context` and `pydantic_dump_kwargs`.
    """

    unique: Any = False
    """Allow only one waiting or running call for each key. A duplicate gets the first's result.

    With True, the key consists of all arguments. With one or more names, it consists of these
    arguments. A function gets the arguments and returns the key, or None for a call without a key.
    """
    unique_for: float = 86_400.0
    """Seconds after which a key is released, even if its task hasn't finished."""
    raise_on_duplicate: bool = False
    """Whether a duplicate call raises `DuplicateTaskError`."""
    at_most: int | None = None
    """How many calls may run at a time, in all workers together."""
    cluster_rate_limit: str | float | None = None
    """How often the task may start, in all workers together, such as `100/m`."""
    limit_by: Any = None
    """Apply `at_most` and `cluster_rate_limit` for each key. Keys are given as for `unique`."""

    MaxRetriesExceededError: ClassVar[type[MaxRetriesExceededError]] = MaxRetriesExceededError
    OperationalError: ClassVar[type[OperationalError]] = OperationalError

    __name__: str
    __qualname__: str
    __wrapped__: Callable[..., Any]

    _parameters: inspect.Signature | None = None
    _shape: tuple[object, ...] = ()
    """How many arguments, and which keywords, the last valid call had."""

    run: Any
    """The task's function. In a task class, define it as a method."""

    def __init__(self) -> None:
        if not self.name:
            self.name = f"{type(self).__module__}.{type(self).__name__}"

    def shadow_name(self, args: Any, kwargs: Any, options: Any) -> str | None:
        """Return the name that logs and monitors show for a call, or None for the task's name."""

    @property
    def is_async(self) -> bool:
        """Whether it is an `async def`."""
        function = self.run.func if isinstance(self.run, partial) else self.run
        return _is_async(getattr(function, "__func__", function))

    @property
    def calls_itself(self) -> bool:
        """Whether its class has an `apply_async` of its own, which every call is to go through."""
        return False

    def ignores_result(self, conf: Any) -> bool:
        """Whether its results are not stored, unless a call asks for them."""
        return bool(conf.task_ignore_result if self.ignore_result is None else self.ignore_result)

    def is_ignored(self, conf: Any, request: message.Request, state: str) -> bool:
        """Whether a state of one of its calls is not stored."""
        said = request.ignore_result
        ignores = self.ignores_result(conf) if said is None else said
        if not ignores or state not in states.PROPAGATE_STATES:
            return ignores
        stores = self.store_errors_even_if_ignored
        return not (conf.task_store_errors_even_if_ignored if stores is None else stores)

    def stores_eager_result(self, conf: Any) -> bool:
        """Whether the results of its eager calls are stored."""
        stores = self.store_eager_result
        wanted = conf.task_store_eager_result if stores is None else stores
        return bool(wanted) and not self.ignores_result(conf)

    def apply_async(self, args: Any, kwargs: Any, **options: Any) -> Any:
        """Have a worker run it; `Task` does."""
        raise NotImplementedError

    @property
    def entry(self) -> Any:
        """What a worker calls: `run`, or the task itself if its class has a `__call__`."""
        return self.run if type(self).__call__ is _CALL else self

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run it here, as the function that it is."""
        now = running.get()
        if now is not None and now[0] is self and now[1].is_entering:
            now[1].is_entering = False  # a `__call__` of its own goes on to this one
            return cast("R", self.run(*args, **kwargs))
        # What a test has set in `request` stays, and so does the id if a task calls itself.
        request = self.request.copy(args=args, kwargs=kwargs, called_directly=True)
        token = running.set((self, request))
        try:
            return cast("R", self.run(*args, **kwargs))
        except Exception as error:
            instead = self.autoretry(error)  # the same error, unless a test has replaced `retry`
            if instead is error:
                raise
            raise instead from error
        finally:
            running.reset(token)

    def check(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raise TypeError if the task does not take these arguments."""
        if not self.typing:
            return
        if self._parameters is None:
            self._parameters = signature_of(self.run)
        shape = len(args), *kwargs
        if shape == self._shape:
            return
        try:
            self._parameters.bind(*args, **kwargs)
            self._shape = shape
        except TypeError as error:
            raise TypeError(f"{self.name}(): {error}") from None

    def takes_failure(self, errback: Mapping[str, Any]) -> bool:
        """Whether, as a callback of a failure, it takes the request, the error and the traceback.

        Otherwise it takes the id of the task that failed, as Celery's tasks with `bind` do.
        errback: its signature, with what it is given besides.
        """
        if errback["immutable"]:
            return False
        signature = signature_of(self.run)
        if isinstance(self.run, partial) or not hasattr(self, "__wrapped__"):
            try:
                signature.bind(None, *errback["args"], **errback["kwargs"])
            except TypeError:
                return True
            return False
        kinds = [one.kind for one in signature.parameters.values()]
        places = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
        return inspect.Parameter.VAR_POSITIONAL in kinds or sum(one in places for one in kinds) > 1

    # Within a call

    @property
    def request(self) -> message.Request:
        """The context of the running call, such as its ID and its number of retries."""
        now = running.get()
        if now is not None and now[0] is self:
            return now[1]
        return self._idle_request

    @cached_property
    def _idle_request(self) -> message.Request:
        """The request outside of any call. It has no id, and tests set its attributes."""
        return message.Request(task=self.name, id=cast("str", None), called_directly=True)

    def retry(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        exc: BaseException | None = None,
        throw: bool = True,  # noqa: FBT001, FBT002 - as in Celery
        eta: datetime | None = None,
        countdown: float | None = None,
        max_retries: int | None = None,
        **options: Any,
    ) -> Retry:
        """Run this call again later: `raise self.retry(exc=error, countdown=10)`.

        The retry has the same ID, and waits in the broker. The worker sends it after this attempt
        has ended, so that two attempts never overlap.

        Raises:
            Retry: always, unless the retries are used up. It tells the worker to retry.
            MaxRetriesExceededError: the retries are used up. If you pass `exc`, that is raised.
        """
        request = self.request
        most = self.max_retries if max_retries is None else max_retries
        if request.called_directly:
            # There is no message that could come again.
            raise exc or Retry(
                "the task cannot be retried, because it was called as a function and not by a "
                "worker",
                exc,
            )
        if most is not None and request.retries >= most:
            if exc is not None:
                raise exc
            raise self.MaxRetriesExceededError(
                f"Can't retry {self.name}[{request.id}] args:{request.args} "
                f"kwargs:{request.kwargs}: the limit of {most} retries is reached",
                task_args=request.args,
                task_kwargs=request.kwargs,
            )
        now = clock.now()
        when: float | datetime
        if eta is not None:
            when, due = eta, in_utc(eta)
        else:
            when = self.default_retry_delay if countdown is None else countdown
            due = now + timedelta(seconds=when)
        changed = _IN_A_REQUEST.keys() & options.keys()
        again = request.copy(
            **{_IN_A_REQUEST[name]: options[name] for name in changed},
            args=request.args if args is None else tuple(args),
            kwargs=request.kwargs if kwargs is None else dict(kwargs),
            argsrepr="",
            kwargsrepr="",
            retries=request.retries + 1,
            eta=due,
            tell=None,  # it couldn't leave the process that runs the task
        )
        hard, soft = again.timelimit
        again.timelimit = options.get("time_limit", hard), options.get("soft_time_limit", soft)
        if options.get("expires") is not None:
            again.expires = moment("expires", options["expires"], now)
        told = Retry(exc=exc, when=when, is_eager=request.is_eager, sig=again)
        told.options = options
        if throw:
            raise told
        request.again = told
        return told

    def autoretry(self, error: BaseException) -> BaseException:
        """Apply `autoretry_for` to an error of the running call; return a Retry, or the error."""
        if (
            isinstance(error, TaskPredicate | TimeLimitExceeded | WorkerLostError)
            or not isinstance(error, tuple(self.autoretry_for))
            or isinstance(error, tuple(self.dont_autoretry_for))
        ):
            return error
        options = dict(self.retry_kwargs)
        if hasattr(self, "override_max_retries"):
            options["max_retries"] = self.override_max_retries
        if self.retry_backoff:
            options["countdown"] = self.backoff(self.request.retries)
        try:
            self.retry(exc=error, **options)
        except BaseException as raised:  # noqa: BLE001 - a Retry, or the error after the last try
            return raised
        return error

    def backoff(self, retries: int) -> float:
        """Return the seconds before the next run of a call that retries by itself."""
        if not self.retry_backoff:
            return self.default_retry_delay
        factor = 1.0 if self.retry_backoff is True else float(self.retry_backoff)
        most = min(factor * 2.0**retries, self.retry_backoff_max)
        return float(_rng.randrange(int(most) + 1)) if self.retry_jitter else most

    def update_state(
        self,
        task_id: str | None = None,
        state: str | None = None,
        meta: Any = None,
        **_: object,
    ) -> None:
        """Tell the caller how far the task is: `update_state(state="PROGRESS", meta={…})`."""
        request = self.request
        if request.called_directly or task_id not in {None, request.id}:
            return
        signals.state_updated.send(self, state=state or "PROGRESS", meta=meta)
        if request.tell is not None:
            request.tell(state or "PROGRESS", meta)

    def progress(self, done: float, of: float | None = None, **more: Any) -> None:
        """Report to the caller and to `leveret events` how much of the work is done."""
        self.update_state(state="PROGRESS", meta={"current": done, "total": of, **more})

    def send_event(
        self, type_: str, /, *, retry: object = None, retry_policy: object = None, **fields: Any
    ) -> None:
        """Send a custom event from a running task: `send_event("task-fed", hares=3)`.

        Raises:
            TypeError: a field can't be encoded as JSON. This may also be a `ValueError`.
        """
        del retry, retry_policy  # Celery's; it is sent once there is a connection
        request = self.request
        if request.tell is not None:
            plain = json.loads(json.dumps(fields, default=repr))
            request.tell("", Event(type_, plain))

    # Hooks

    def before_start(self, task_id: str, args: Any, kwargs: Any) -> None:
        """Called in the worker before the task runs."""

    def on_success(self, retval: T, task_id: str, args: Any, kwargs: Any) -> None:
        """Called when the task has returned a value."""

    def on_failure(
        self, exc: BaseException, task_id: str, args: Any, kwargs: Any, einfo: Any
    ) -> None:
        """Called when the task has failed."""

    def on_retry(
        self, exc: BaseException | None, task_id: str, args: Any, kwargs: Any, einfo: Any
    ) -> None:
        """Called when the task will be retried."""

    def after_return(
        self, status: str, retval: Any, task_id: str, args: Any, kwargs: Any, einfo: Any
    ) -> None:
        """Called when the task has ended, whatever its outcome."""


_IN_A_REQUEST: Final = {
    "headers": "headers",
    "link": "callbacks",
    "link_error": "errbacks",
    "priority": "priority",
    "shadow": "shadow",
}
"""Options of a retry that change its call, and what they are called there."""
_CALL: Final = Runnable.__call__


_is_async = lru_cache(maxsize=1024)(inspect.iscoroutinefunction)
"""Asked several times for each run of a task."""


class Tasks(Protocol):
    """The tasks of an app by name, with those that every app has."""

    def __getitem__(self, name: str, /) -> Runnable[..., Any, Any]: ...

    def find(self, name: str) -> Runnable[..., Any, Any] | None:
        """Return the task of that name, or None."""

    def values(self) -> Iterable[Runnable[..., Any, Any]]:
        """Return the app's own ones."""


running: Final[ContextVar[tuple[Runnable[..., Any, Any], message.Request] | None]] = ContextVar(
    "running", default=None
)
"""The task that this code runs in, with its call."""
