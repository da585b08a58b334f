"""Sends signatures as messages. A call returns once the broker has confirmed them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from functools import partial
from typing import Any, Final, TypeVar, cast

from leveret.task_protocol import clock
from leveret.task_protocol.ids import is_generated_id
from leveret.tasks.calls.memory_broker import is_memory_url, memory_url
from leveret.tasks.canvas import chunks
from leveret.tasks.config.configuration import Configuration
from leveret.tasks.control import Control
from leveret.tasks.endpoint.async_bridge import run_cooperatively
from leveret.tasks.endpoint.batch import OutgoingBatch, OutgoingMessage
from leveret.tasks.endpoint.given_connections import (
    CONNECTION_OPTIONS,
    other_urls,
    require_own_broker,
    transport_to,
)
from leveret.tasks.protocol.message import CALLED_AT_HEADER, Request
from leveret.tasks.result import AnyResult, AsyncResult, GroupResult, ResultSet, result_from_tuple
from leveret.tasks.runtime.current import current_call
from leveret.tasks.runtime.send_guard import SendGuard, send_guard
from leveret.tasks.signature import Signature, SignatureApp, signature

from . import lazy_chord, unique
from .message_builder import add_sent_events, after_publish_notifier, prepare_message
from .options import TASK_ATTRIBUTE_OPTIONS, reject_misspelled, validate_options
from .planner import (
    Resumable,
    UnsentCall,
    capturing_batch,
    freeze,
    freeze_incrementally,
    freeze_single_task,
    plan_messages_incrementally,
    plan_single_task,
    run_to_end,
    unsent_call,
)
from .unique import UniqueKey

T = TypeVar("T")


def _parent_request() -> Request | None:
    """Return the request of the running task, or None outside a task or in a direct call."""
    call = current_call.get()
    return None if call is None or call[1].called_directly else call[1]


def _is_plain_call(task: Signature) -> bool:
    """Return whether a signature comes from `delay` or `send`, outside a task."""
    return task.is_through and not (current_call.get() or capturing_batch.get())


def _record_child_result(result: AnyResult, options: Mapping[str, Any]) -> None:
    """Add a result to the running task's children, unless `trail` or `add_to_parent` is off."""
    call = current_call.get()
    if call is not None and call[0].trail and options.get("add_to_parent", True):
        call[1].children.append(result.as_tuple())


def _without_connection(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name not in CONNECTION_OPTIONS}


def _add_call_times(batch: OutgoingBatch, *, is_in_outbox: bool) -> None:
    """Timestamp the calls whose IDs may be reused, so workers can tell if a revocation applies."""
    for outgoing in batch.messages:
        headers = outgoing.properties.headers or {}
        if "task" in headers and (is_in_outbox or not is_generated_id(str(headers.get("id")))):
            headers[CALLED_AT_HEADER] = int(clock.now().timestamp())


class Producer(SignatureApp):
    """The part of an app that sends signatures. `App` adds the tasks and the configuration."""

    control: Control

    def __init__(self, main: str | None, conf: Configuration) -> None:
        super().__init__(main, conf)
        self._results.withheld = self._withheld
        self.AsyncResult = self.subclass_with_self(AsyncResult)
        self.GroupResult: type[GroupResult[Any]] = self.subclass_with_self(GroupResult)
        self.ResultSet: type[ResultSet[Any]] = self.subclass_with_self(ResultSet)

    def subclass_with_self(self, kind: type[T], **attributes: object) -> type[T]:
        """Return a subclass whose attribute `app` is this app."""
        attributes |= {"app": self, "__module__": kind.__module__, "__doc__": kind.__doc__}
        return cast("type[T]", type(kind.__name__, (kind,), attributes))

    def broker_urls(self, preferred: object = None) -> list[str]:
        if is_memory_url(preferred or self.conf.broker_url):
            return [memory_url()]
        return super().broker_urls(preferred)

    def _build_batch(
        self,
        task: Signature,
        args: Sequence[Any],
        kwargs: Mapping[str, Any] | None,
        options: Mapping[str, Any],
    ) -> Resumable[tuple[Any, OutgoingBatch, UniqueKey | None]]:
        """Return a call's result, its messages, and the unique key to acquire before sending."""
        if not task.options.keys().isdisjoint(CONNECTION_OPTIONS):
            require_own_broker(self, task.options)
        if not options.keys().isdisjoint(CONNECTION_OPTIONS):
            require_own_broker(self, options)
            options = _without_connection(options)
        outer_batch = capturing_batch.get()
        key = None
        batch = OutgoingBatch() if outer_batch is None else outer_batch
        if not task.is_through:  # otherwise the signature is already a private copy
            task = deepcopy(task.group() if isinstance(task, chunks) else task)
        elif self.routes.dialect.none_clears_option:
            task.options.update(dict.fromkeys(options.keys() & TASK_ATTRIBUTE_OPTIONS))
        task.options.update({**validate_options(reject_misspelled(options)), **task.stamps})
        if outer_batch is not None and (unsent := unsent_call.get()):
            unsent.passed_headers.update(task.options.get("headers") or ())
        # A worker's child needs no connection for a follow-up, which has its address already.
        has_address = outer_batch is not None and task.is_through and "reply_to" in task.options
        needs_address = not (has_address or task.options.get("ignore_result"))
        reply_to = self._results.reply_to() if needs_address else None
        may_have_own_id = "task_id" in task.options or task.subtask_type is not None
        result = yield from freeze_incrementally(task, self, reply_to)
        if result is not None:
            parent = _parent_request() if outer_batch is None else None
            inherited = {} if parent is None else self._inherited_options(parent, task.options)
            if parent is not None:
                _record_child_result(result, options)
            yield from plan_messages_incrementally(batch, task, self, args, kwargs, inherited)
            if outer_batch is None and may_have_own_id:
                _add_call_times(batch, is_in_outbox=False)
            if outer_batch is None and unique.may_have_key(self, task):
                key = unique.attach_key(self, batch, task)
        if isinstance(result, GroupResult) and len(result) == 1:
            # If a group's only member ends in a group, return that inner group's result.
            return result[0] if isinstance(result[0], GroupResult) else result, batch, key
        return result, batch, key

    def _build_simple_batch(self, task: Signature) -> tuple[Any, OutgoingBatch, UniqueKey | None]:
        """Build the batch for a plain `delay` call outside a task.

        This is a fast path of `_build_batch`.
        """
        batch = OutgoingBatch()
        if (
            not task.options.get("ignore_result")
            and (reply_to := self._results.reply_to()) is not None
        ):
            task.options.setdefault("reply_to", reply_to)
        result = freeze_single_task(task, self)
        plan_single_task(batch, task, self)
        key = unique.attach_key(self, batch, task) if unique.may_have_key(self, task) else None
        return result, batch, key

    def _inherited_options(self, parent: Request, options: Mapping[str, Any]) -> dict[str, Any]:
        """Return the options that a child task inherits from its parent."""
        inherited: dict[str, Any] = {"root_id": parent.root_id, "parent_id": parent.id}
        if (
            self.conf.task_inherit_parent_priority
            and self.routes.dialect.inherits_priority_as_default
        ):
            inherited["parent_priority"] = parent.priority  # the task's and its route's come first
        elif self.conf.task_inherit_parent_priority:
            inherited["priority"] = options.get("priority", parent.priority)
        return inherited

    def call_coming(
        self,
        tasks: Iterator[Any],
        body: Signature,
        args: Sequence[Any] | None,
        kwargs: Mapping[str, Any] | None,
        options: Mapping[str, Any],
    ) -> Any:
        """Send a chord whose header is generated lazily, and return its result."""
        if (guard := send_guard.get()) is not None:
            send = partial(self.call_coming, tasks, body, args, kwargs, options)
            return self._call_once(guard, body, send)
        require_own_broker(self, options)
        options = _without_connection(options)
        options = validate_options(reject_misspelled(options))
        parent = _parent_request()
        reply_to = None if options.get("ignore_result") else self._results.reply_to()
        inherited = {} if parent is None else self._inherited_options(parent, options)
        merged = {**options, **inherited}
        result = lazy_chord.send_lazy_chord(
            self, tasks, deepcopy(body), args or (), kwargs, merged, reply_to
        )
        if parent is not None:
            _record_child_result(result, options)
        return result

    def build_unsent(
        self, task: Signature, unsent: UnsentCall | None = None, **options: Any
    ) -> tuple[OutgoingBatch, UniqueKey | None]:
        """Do all that `call` does before it sends, but don't contact the broker."""
        unsent = unsent or UnsentCall(self)
        batch_token = capturing_batch.set(None)
        unsent_token = unsent_call.set(unsent)
        try:
            _, batch, key = run_to_end(self._build_batch(task, (), None, options))
        finally:
            unsent_call.reset(unsent_token)
            capturing_batch.reset(batch_token)
        batch.queues += unsent.withheld.queues
        batch.messages[:0] = unsent.withheld.messages
        _add_call_times(batch, is_in_outbox=True)
        return batch, key

    def _withheld(self) -> OutgoingBatch | None:
        """Return the batch that takes the broker's place during `build_unsent`."""
        unsent = unsent_call.get()
        return unsent.withheld if unsent is not None and unsent.app is self else None

    def frozen(self, task: Signature) -> Any:
        """Assign IDs to a signature's tasks without sending it, and return its result object."""
        return freeze(task, self, None)

    def call(
        self,
        task: Signature,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> Any:
        """Send a signature, and return its result once the broker has confirmed the messages."""
        if (guard := send_guard.get()) is not None and capturing_batch.get() is None:
            return self._call_once(guard, task, partial(self.call, task, args, kwargs, **options))
        if _is_plain_call(task) and not (options or args or kwargs):
            result, batch, key = self._build_simple_batch(task)
        elif not options.keys().isdisjoint(CONNECTION_OPTIONS) and other_urls(self, options):
            return self._call_elsewhere(task, args, kwargs, options)
        else:
            result, batch, key = run_to_end(self._build_batch(task, args, kwargs, options))
        if capturing_batch.get() is not None:
            return result  # it is sent with the capturing batch
        if key is not None and not self._withheld():  # or else its worker takes the key
            return unique.send_unique(self, batch, key, result)
        self._send(batch)
        return result

    def _call_elsewhere(
        self,
        task: Signature,
        args: Sequence[Any],
        kwargs: Mapping[str, Any] | None,
        options: Mapping[str, Any],
    ) -> Any:
        """Send a call to where the connection in `options` leads."""
        if capturing_batch.get() is not None or self._withheld() or unique.may_have_key(self, task):
            require_own_broker(self, options)
        work = self._build_batch(task, args, kwargs, _without_connection(options))
        result, batch, _ = run_to_end(work)
        add_sent_events(self, batch)
        notify_published = after_publish_notifier(batch)
        with transport_to(self, other_urls(self, options)) as transport:
            transport.send(batch)
        notify_published()
        return result

    def _call_once(self, guard: SendGuard, task: Signature, send: Callable[[], Any]) -> Any:
        """Send a call from a workflow's code. A replay gets a result with the same IDs."""

        def dump(result: AnyResult | None) -> object:
            return None if result is None else result.as_tuple()

        def load(ids: Any) -> Any:
            return self.frozen(deepcopy(task)) if ids is None else result_from_tuple(ids, self)

        return guard.send_once(task.task, send, dump, load)

    def _send(self, batch: OutgoingBatch) -> None:
        if withheld := self._withheld():
            withheld.queues += batch.queues
            withheld.messages += batch.messages
            return
        add_sent_events(self, batch)
        notify_published = after_publish_notifier(batch)
        self._transports.for_thread().send(batch)
        notify_published()

    async def call_async(
        self,
        task: Signature,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> Any:
        """Send a signature from trio or asyncio code, and return its result once confirmed."""
        if send_guard.get() is not None:  # a workflow's code can't await the broker
            return self.call(task, args, kwargs, **options)
        await self._results.prepare_reply_to()
        if _is_plain_call(task) and not (options or args or kwargs):
            result, batch, key = self._build_simple_batch(task)
        else:
            work = self._build_batch(task, args, kwargs, options)
            result, batch, key = await run_cooperatively(work)
        if key is not None:
            return await unique.send_unique_async(self, batch, key, result)
        await self._send_async(batch)
        return result

    async def _send_async(self, batch: OutgoingBatch) -> None:
        add_sent_events(self, batch)
        notify_published = after_publish_notifier(batch)
        await self._transports.for_loop().send_async(batch)
        notify_published()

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
        task.is_through = task.is_from_send_task = True
        found: AsyncResult[Any] = self.call(task, **options)
        return found

    @property
    def has_own_send_task(self) -> bool:
        return getattr(self.send_task, "__func__", None) is not _ORIGINAL_SEND_TASK

    def signature(self, *args: Any, **options: Any) -> Signature:
        """Create a signature that is bound to this app."""
        return signature(*args, **{"app": self, **options})

    def outgoing(self, task: Signature, *, chain: Sequence[Mapping[str, Any]]) -> OutgoingMessage:
        """Return the message for a call of one task.

        Raises:
            TypeError: an argument can't be serialized.
            ValueError: an argument or an option is invalid.
        """
        return prepare_message(self, task, chain)


_ORIGINAL_SEND_TASK: Final = Producer.send_task
