"""How an app calls: signatures become messages, which the broker has when a call returns."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any, Final, TypeVar, cast

from leveret.tasks import states
from leveret.tasks.canvas import chunks
from leveret.tasks.configuration import Configuration, named
from leveret.tasks.control import Control
from leveret.tasks.current import running
from leveret.tasks.endpoint.awaiting import in_thread, in_turns
from leveret.tasks.endpoint.batch import Batch, Outgoing
from leveret.tasks.endpoint.replies import Meta
from leveret.tasks.endpoint.urls import DJANGO_DB, store_of
from leveret.tasks.memory import is_memory, memory_url
from leveret.tasks.message import Request
from leveret.tasks.result import AnyResult, AsyncResult, GroupResult, ResultSet
from leveret.tasks.signature import Caller, Signature, signature

from . import coming, unique
from .options import checked, without_slips
from .planning import Slices, freeze, freeze_one, freezing, gathering, plan_one, planning, whole
from .publishing import message_of, noted, tell_monitors
from .unique import Key

T = TypeVar("T")


def _parent() -> Request | None:
    """The call in which this code runs."""
    now = running.get()
    return None if now is None or now[1].called_directly else now[1]


def _add_child(result: AnyResult, options: Mapping[str, Any]) -> None:
    """Add a result to the children of the task that is running, if it wants that."""
    now = running.get()
    if now is not None and now[0].trail and options.get("add_to_parent", True):
        now[1].children.append(result.as_tuple())


class Producer(Caller):
    """What an app does with signatures. `App` adds the tasks and the configuration."""

    control: Control

    def __init__(self, main: str | None, conf: Configuration) -> None:
        super().__init__(main, conf)
        self.AsyncResult = self.subclass_with_self(AsyncResult)
        self.GroupResult: type[GroupResult[Any]] = self.subclass_with_self(GroupResult)
        self.ResultSet: type[ResultSet[Any]] = self.subclass_with_self(ResultSet)

    def subclass_with_self(self, kind: type[T], **attributes: object) -> type[T]:
        """Return a subclass whose attribute `app` is this app."""
        attributes |= {"app": self, "__module__": kind.__module__, "__doc__": kind.__doc__}
        return cast("type[T]", type(kind.__name__, (kind,), attributes))

    def broker_urls(self, preferred: object = None) -> list[str]:
        if is_memory(preferred or self.conf.broker_url):
            return [memory_url()]
        return super().broker_urls(preferred)

    # Results in the tables of django-celery-results

    @property
    def tables(self) -> Any:
        """The module `django.tables`, if this app keeps its results there; otherwise None."""
        if "django.apps" not in sys.modules or store_of(self.conf.result_backend) != DJANGO_DB:
            return None
        tables = named("leveret.tasks.django.tables")
        return tables if tables.are_installed() else None

    def look_up(self, task_id: str, timeout: float | None = None) -> Meta:
        if (tables := self.tables) and not self.replies.has_ended(task_id):
            found: Meta | None = tables.ended(self.conf, task_id)
            if found is not None and timeout is None:
                return found  # not kept here, because somebody may edit or delete the row
            if found is not None:
                self.replies.take(found, found.date_done and found.date_done.isoformat())
        return super().look_up(task_id, timeout)

    def keep_result(
        self, id_: str, value: object, state: str = states.SUCCESS, traceback: str | None = None
    ) -> None:
        super().keep_result(id_, value, state, traceback)
        if tables := self.tables:
            tables.keep(self.conf, Meta(id_, state, value, traceback))

    def forget_result(self, task_id: str) -> None:
        """Drop a result from this process's memory, and from the table if there is one."""
        self.replies.forget(task_id)
        if tables := self.tables:
            tables.forget(task_id)

    # Calls

    def _batch(
        self,
        task: Signature,
        args: Sequence[Any],
        kwargs: Mapping[str, Any] | None,
        options: Mapping[str, Any],
    ) -> Slices[tuple[Any, Batch, Key | None]]:
        """The result of a call, what it comes to, and the key that it has to have before."""
        around, key = gathering.get(), None
        batch = Batch() if around is None else around
        if not task.is_through:  # or it was made for this call alone
            task = deepcopy(task.group() if isinstance(task, chunks) else task)
        task.options.update({**checked(without_slips(options)), **task.stamps})
        ignores = bool(task.options.get("ignore_result"))
        result = yield from freezing(task, self, None if ignores else self.reply_to())
        if result is not None:
            parent = _parent() if around is None else None
            family = {} if parent is None else self._family(parent, task.options)
            if parent is not None:
                _add_child(result, options)
            yield from planning(batch, task, self, args, kwargs, family)
            if around is None and unique.is_wanted(self, task):
                key = unique.key_of(self, batch, task)
        if isinstance(result, GroupResult) and len(result) == 1:
            # A group of one chain that ends in a group has the values of that.
            return result[0] if isinstance(result[0], GroupResult) else result, batch, key
        return result, batch, key

    def _plain_batch(self, task: Signature) -> tuple[Any, Batch, Key | None]:
        """Do as `_batch` for the commonest call: `delay`, outside of any task."""
        batch = Batch()
        if not task.options.get("ignore_result") and (reply_to := self.reply_to()) is not None:
            task.options.setdefault("reply_to", reply_to)
        result = freeze_one(task, self)
        plan_one(batch, task, self)
        key = unique.key_of(self, batch, task) if unique.is_wanted(self, task) else None
        return result, batch, key

    def _family(self, parent: Request, options: Mapping[str, Any]) -> dict[str, Any]:
        """What a call has of the task that makes it."""
        family = {"root_id": parent.root_id, "parent_id": parent.id}
        if self.conf.task_inherit_parent_priority:
            family["priority"] = options.get("priority", parent.priority)
        return family

    def call_coming(
        self,
        tasks: Iterator[Any],
        body: Signature,
        args: Sequence[Any] | None,
        kwargs: Mapping[str, Any] | None,
        options: Mapping[str, Any],
    ) -> Any:
        """Call a chord while its header is made, and return its result."""
        options, parent = checked(without_slips(options)), _parent()
        reply_to = None if options.get("ignore_result") else self.reply_to()
        family = {} if parent is None else self._family(parent, options)
        said = {**options, **family}
        result = coming.call(self, tasks, deepcopy(body), args or (), kwargs, said, reply_to)
        if parent is not None:
            _add_child(result, options)
        return result

    def frozen(self, task: Signature) -> Any:
        """Assign IDs to all tasks of a signature, and return its future result."""
        return freeze(task, self, None)

    def call(
        self,
        task: Signature,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> Any:
        """Call a signature, and return its result when the broker has the messages."""
        if task.is_through and not (options or args or kwargs or running.get() or gathering.get()):
            result, batch, key = self._plain_batch(task)
        else:
            result, batch, key = whole(self._batch(task, args, kwargs, options))
        if gathering.get() is not None:
            return result  # it leaves with the others
        if key is not None:
            return unique.call(self, batch, key, result)
        self._send(batch)
        return result

    def _send(self, batch: Batch) -> None:
        tell_monitors(self, batch)
        tell = noted(batch)
        super()._send(batch)
        tell()

    async def call_async(
        self,
        task: Signature,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> Any:
        """Like `call`, for trio or asyncio."""
        if self.has_results and self._postbox is None:
            await in_thread(self.reply_to)
        result, batch, key = await in_turns(self._batch(task, args, kwargs, options))
        if key is not None:
            return await unique.call_async(self, batch, key, result)
        await self._send_async(batch)
        return result

    async def _send_async(self, batch: Batch) -> None:
        tell_monitors(self, batch)
        tell = noted(batch)
        await super()._send_async(batch)
        tell()

    def send_task(
        self,
        name: str,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        countdown: Any = None,
        eta: Any = None,
        task_id: Any = None,
        **options: Any,
    ) -> AsyncResult[Any]:
        """Call a task by its name. This program doesn't have to import the task."""
        given = {"countdown": countdown, "eta": eta, "task_id": task_id}
        options.update((name, value) for name, value in given.items() if value is not None)
        task = Signature(name, args, kwargs, app=self, ignore_result=False)
        task.is_through = True
        found: AsyncResult[Any] = self.call(task, **options)
        return found

    @property
    def has_own_send_task(self) -> bool:
        """Whether a subclass or a test has replaced `send_task`, so that calls must use it."""
        return getattr(self.send_task, "__func__", None) is not _SEND_TASK

    def signature(self, *args: Any, **options: Any) -> Signature:
        """Return a signature of this app, see `signature`."""
        return signature(*args, **{"app": self, **options})

    def outgoing(self, task: Signature, *, chain: Sequence[Mapping[str, Any]]) -> Outgoing:
        """Return the message for a call of one task.

        Raises:
            TypeError: an argument can't be serialized.
            ValueError: an argument or an option is invalid.
        """
        return message_of(self, task, chain)


_SEND_TASK: Final = Producer.send_task
