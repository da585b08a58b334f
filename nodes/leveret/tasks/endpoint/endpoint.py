"""`Endpoint`, the base class of `App` that sends messages and receives results.

It holds everything that results and signatures need from an app, so they don't depend on `App`.
"""

from __future__ import annotations

import logging
import os
import sys
from concurrent.futures import Future, InvalidStateError
from contextlib import asynccontextmanager, closing, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol, Self, TypeVar

import trio
from outcome import Error, Outcome

from leveret.client import connect
from leveret.client.blocking.interruptible import InterruptibleFuture, interruptible_lock
from leveret.client.blocking.waits import run_within
from leveret.client.type_tags import TYPES_HEADER
from leveret.task_protocol.ids import is_celery_address, is_own_id
from leveret.task_protocol.names import RESULT_STREAM
from leveret.task_protocol.result_reader import Report
from leveret.task_protocol.results import TIMESTAMP_HEADER, TaskMeta
from leveret.tasks import states
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.protocol import serialization
from leveret.tasks.routing import Routes

from .async_bridge import await_future, run_in_thread
from .async_transport import AsyncTransport
from .batch import OutgoingBatch
from .blocking_transport import BlockingTransport
from .deadlines import NO_DEADLINE, Deadline, start_requests
from .direct_reply import result_store_wait_s
from .end_refresh import EndRefresher
from .result_cache import SAVED, SMALL_RESULT_BYTES_MAX, ResultCache, state_message
from .result_queue import DELETE_HEADER, ResultQueue, choose_result_queue
from .result_store import (
    LongHistory,
    StoredMessages,
    delete_result,
    poll_stored,
    start_index,
    watch_states,
)
from .result_watcher import L, ResultWatcher
from .state_listeners import RECENT_STATES, AwaitedTask, FollowedTask
from .urls import add_url_parameters, configured_urls, is_shared_with_celery, results_enabled

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Iterable
    from threading import RLock
    from types import TracebackType

    from leveret.client.core.message import BaseMessage
    from leveret.tasks.config.configuration import Configuration

    from .async_transport import Connect
    from .operations import Operation

log = logging.getLogger("leveret.tasks.endpoint")

T = TypeVar("T")

_own_transport: Final[ContextVar[AsyncTransport | None]] = ContextVar("own_transport", default=None)
"""The transport of the `open` block that the current code has entered last."""


class Revoker(Protocol):
    """The part of `app.control` that result objects use to revoke their tasks."""

    def revoke(self, task_id: str | Iterable[str], *, terminate: bool, **options: Any) -> object:
        """Revoke tasks. With `terminate`, also stop those that are running."""


class Endpoint:
    """Sends messages, and receives the results for this process. It is thread-safe.

    main: the app's name.
    """

    control: Revoker

    def __init__(self, main: str | None, conf: Configuration) -> None:
        self.main = main
        self.conf = conf
        self.replies = ResultCache()
        self._end_refresher = EndRefresher(self._has_stale_end)
        self._routes: Routes | None = None
        self.runs_tasks = False
        """Whether this process belongs to a worker, and so must keep going during an alarm."""
        self._blocking_transport: BlockingTransport | None = None
        self._open_transports: dict[AsyncTransport, tuple[int, ResultQueue] | None] = {}
        """The transport of each `open` block, with the process and queue of its results."""
        self._locks: dict[int, RLock] = {}
        self._result_queue: tuple[int, ResultQueue] | None = None
        """The process and queue of the results that the blocking transport receives."""
        self._watchers: dict[object, dict[tuple[int, int], ResultWatcher[Any]]] = {}
        """The watchers of each transport, by their process and their first offset."""
        self._has_results_cache: tuple[object, bool] = None, False
        """The last seen value of `result_backend`, and whether that value enables results."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.main or '__main__'}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection to the broker. The next call opens a new one."""
        transport = self._blocking_transport
        self._blocking_transport = None
        if transport is not None:
            transport.close()
            self._watchers.pop(transport, None)
        self._result_queue = None

    @property
    def _lock(self) -> RLock:
        """Guards lazy setup. A forked child has its own, because a parent's thread may hold it."""
        return self._locks.setdefault(os.getpid(), interruptible_lock())

    @property
    def routes(self) -> Routes:
        """The app's queues and routing rules."""
        if self._routes is None:
            self._routes = Routes(self.conf)
        return self._routes

    @property
    def has_results(self) -> bool:
        """Whether the app stores results."""
        setting = self.conf.result_backend
        if setting is not self._has_results_cache[0]:
            self._has_results_cache = setting, results_enabled(setting)
        return self._has_results_cache[1]

    def broker_urls(self, preferred: object = None) -> list[str]:
        """Return the broker URLs from `preferred`, or else from the setting `broker_url`."""
        conf = self.conf
        given = dict[str, object]()
        if conf.is_set("broker_heartbeat"):
            given["heartbeat"] = conf.broker_heartbeat or 0
        if conf.is_set("broker_connection_timeout") and conf.broker_connection_timeout:
            given["connection_timeout"] = max(int(conf.broker_connection_timeout * 1000), 1)
        if self.runs_tasks:
            given["alarm_reserve"] = 1
        urls = configured_urls(conf, preferred)
        return [add_url_parameters(url, conf.broker_use_ssl, **given) for url in urls]

    @property
    def link(self) -> BlockingTransport:
        """The transport that holds this process's connection to the broker.

        It connects on first use.
        """
        if (transport := self._blocking_transport) is not None:
            return transport  # an event loop must not wait for the lock
        with self._lock:
            if self._blocking_transport is None:
                self._blocking_transport = BlockingTransport(
                    self.broker_urls(self.conf.broker_write_url),
                    name=f"{self.main or 'tasks'} ({os.path.basename(sys.argv[0])})",  # noqa: PTH119
                    timeout_s=self.conf.task_publish_timeout,
                )
            return self._blocking_transport

    @asynccontextmanager
    async def open(
        self, *, name: str = "", connect_to: Connect = connect
    ) -> AsyncGenerator[AsyncTransport]:
        """Send tasks from the program's own trio or asyncio loop, during an `async with` block.

        Outside such a block, a background thread sends them. `connect_to` replaces
        `leveret.client.connect` in tests.

        Examples:
            >>> async def main(app: App) -> None:
            ...     async with app.open():
            ...         result = await app.tasks["farm.add"].send(2, 2)
            ...         print(await result)
        """
        try:
            async with self._open_transport(name, connect_to) as transport:
                yield transport
        finally:
            if self._consumed_result_queue() is None:  # nobody receives results from now on
                self.replies.mark_gap()

    @asynccontextmanager
    async def _open_transport(
        self, name: str, connect_to: Connect
    ) -> AsyncGenerator[AsyncTransport]:
        urls = self.broker_urls(self.conf.broker_write_url)
        async with (
            connect_to(urls, name=name or self.main or "tasks") as connection,
            connection.channel() as channel,
        ):
            transport = AsyncTransport(connection, channel)
            async with transport.background:
                results = await self._start_results(transport) if self.has_results else None
                self._open_transports[transport] = results
                outer = _own_transport.get()
                _own_transport.set(transport)
                try:
                    yield transport
                finally:
                    _own_transport.set(outer)  # not `reset`: another task may end the block
                    del self._open_transports[transport]
                    self._watchers.pop(transport, None)

    @property
    def _async_transport(self) -> AsyncTransport | None:
        """The transport of the caller's own `open` block, or else of the newest one.

        Blocks may overlap and end in any order, for example if each web request has one.
        """
        if (own := _own_transport.get()) in self._open_transports:
            return own
        transports = list(self._open_transports)  # a copy, because other threads may change it
        return transports[-1] if transports else None

    async def _start_results(self, transport: AsyncTransport) -> tuple[int, ResultQueue]:
        def on_lost(error: Exception) -> None:
            if self._open_transports.get(transport) is not None:
                self._open_transports[transport] = None
                self.replies.fail_waiters(error)

        result_queue = choose_result_queue(
            self.conf, supports_result_stream=transport.connection.capabilities.is_leveret
        )
        await transport.consume_results(result_queue, self.take_reply, on_lost)
        if transport.has_stream_index:
            transport.start_unattended(start_index, self.conf.task_publish_timeout)
        return os.getpid(), result_queue

    # Results

    def result_destination(self, reply_to: str | None) -> str | None:
        """Return the queue for the result of a task whose message names `reply_to`.

        Celery's callers always name a queue of their own, but with `leveret://` they don't read it.
        """
        if (
            reply_to != RESULT_STREAM
            and is_shared_with_celery(self.conf.result_backend)
            and (reply_to is None or is_celery_address(reply_to))
            and self.reply_to() == RESULT_STREAM
        ):
            return RESULT_STREAM
        return reply_to

    def reply_to(self) -> str | None:
        """Return the address to which workers send this process's results, or None."""
        if not self.has_results:
            return None
        if (current := self._consumed_result_queue()) is not None:
            return current.queue.name
        # The time starts before the lock, so that the timeouts of waiting threads don't add up.
        return run_within(self.conf.task_publish_timeout, self._consume_results)

    def _consume_results(self) -> str:
        with self._lock:
            if self._result_queue is None or self._result_queue[0] != os.getpid():
                result_queue = choose_result_queue(
                    self.conf, supports_result_stream=self.link.supports_result_stream
                )
                self.link.consume_results(result_queue, self.take_reply, self._on_consumer_lost)
                self._result_queue = os.getpid(), result_queue
            return self._result_queue[1].queue.name

    def _consumed_result_queue(self) -> ResultQueue | None:
        """Return the queue from which the caller's results are already being received."""
        transport = self._async_transport
        own = None if transport is None else self._open_transports.get(transport)
        for current in (own, self._result_queue):
            if current is not None and current[0] == os.getpid():
                return current[1]
        return None

    async def _prepare_reply_to(self) -> None:
        """Start receiving results, so that `reply_to` won't block the caller's event loop."""
        if self.has_results and self._consumed_result_queue() is None:
            await run_in_thread(self.reply_to)

    def _on_consumer_lost(self, error: Exception) -> None:
        """Fail all callers that are waiting for results.

        The next task call starts a new consumer.
        """
        if self._result_queue is not None and self._result_queue[0] == os.getpid():
            self._result_queue = None
            self.replies.fail_waiters(error)

    def look_up(
        self,
        task_id: str,
        timeout: float | None = None,
        *,
        is_poll: bool = False,
        deadline: Deadline = NO_DEADLINE,
    ) -> TaskMeta:
        """Return a task's state, reading it from the broker if this process may not have it.

        timeout: how long to wait for the task to finish. None reads only the current state.
        is_poll: the state's `history` may be incomplete.
        deadline: limits the requests that start a wait.
        """
        if timeout is None and self._has_stale_end(task_id):
            self._refresh_end(task_id)
        elif (
            self.has_results
            and not self._receives_states_of(task_id)
            and not self.replies.has_final_state(task_id)
            and self._reply_to_within(deadline) == RESULT_STREAM
        ):
            _pin = self.replies.pin(task_id)  # otherwise a large result isn't cached
            if timeout is None:
                replies = self.link.read_states(task_id, is_poll=is_poll)
            else:
                replies = self.link.follow_states(task_id, timeout, deadline)
            try:
                with closing(replies):
                    for reply in replies:
                        self.take_reply(reply)
                        if self.replies.has_final_state(task_id):
                            break
            except LongHistory as newest:
                return self._take_newest(task_id, newest.args)
        meta = self.replies.meta(task_id)
        if meta.is_history_partial and timeout is None and not is_poll:
            meta.history = self._decode_states(task_id, self.link.read_states(task_id)).history
            meta.is_history_partial = False
        return meta

    def _has_stale_end(self, task_id: str) -> bool:
        """Return whether to ask the broker if a new run has replaced a cached end."""
        end = self.replies.end_of(task_id)
        if end is None or end.is_permanent or self._receives_states_of(task_id):
            return False
        transports = self._blocking_transport, self._async_transport
        if any(transport and transport.is_reconnecting for transport in transports):
            return False  # The cached end is the best answer, so don't wait.
        queue = self._consumed_result_queue()
        return queue is not None and queue.is_stream

    def _refresh_end(self, task_id: str) -> None:
        """Read a cached end again, unless that would block the app's event loop."""
        transport = self._async_transport
        if transport is None or not transport.background.is_in_loop_thread:
            self._end_refresher.refresh(task_id, self._refresh_in_thread)

    async def _refresh_end_async(self, task_id: str) -> None:
        """Read a cached end again, in trio or asyncio code."""
        transport = self._async_transport
        if transport is None:
            await self._end_refresher.refresh_async(task_id, self._refresh_in_thread)
        else:
            start = partial(self._refresh_in_loop, transport)
            await self._end_refresher.refresh_async(task_id, start)

    def _refresh_in_thread(self, task_ids: list[str]) -> Future[None]:
        done: Future[None] = InterruptibleFuture()
        start_requests(lambda: self._take_refreshed(task_ids, self.link.poll(*task_ids)), done)
        return done

    def _refresh_in_loop(self, transport: AsyncTransport, task_ids: list[str]) -> Future[None]:
        async def refresh() -> None:
            has_index = transport.has_stream_index
            poll = partial(poll_stored, keys=task_ids, has_index=has_index, checked={})
            timeout_s = self.conf.task_publish_timeout
            stored = await transport.run_operation_with_timeout(poll, timeout_s)
            self._take_refreshed(task_ids, stored)

        return transport.background.submit(refresh)

    def _take_refreshed(self, task_ids: Iterable[str], stored: StoredMessages) -> None:
        for task_id in task_ids:
            if self.replies.has_final_state(task_id):  # it may have been forgotten meanwhile
                self._take_polled(task_id, stored)

    async def _poll_async(self, task_id: str) -> TaskMeta:
        """Read a task's current state from the result stream, in trio or asyncio code."""
        transport = self._async_transport
        if transport is None:
            return self._take_polled(task_id, await run_in_thread(partial(self.link.poll, task_id)))
        poll = partial(
            poll_stored, keys=[task_id], has_index=transport.has_stream_index, checked={}
        )
        return self._take_polled(task_id, await self._run_operation_async(poll))

    def _take_polled(self, task_id: str, stored: StoredMessages) -> TaskMeta:
        if stored.is_partial:
            return self._take_newest(task_id, stored.states_of(task_id))
        for reply in stored.states_of(task_id):
            self.take_reply(reply)
        return self.replies.meta(task_id)

    def _take_newest(self, task_id: str, newest: Iterable[BaseMessage]) -> TaskMeta:
        meta = self._decode_states(task_id, newest)
        meta.is_history_partial = True
        if meta.is_ready:  # any other state would get ahead of those that `get` reads
            self.replies.record(meta, meta.date_done and meta.date_done.isoformat())
        return meta

    def _reply_to_within(self, deadline: Deadline) -> str | None:
        return self.reply_to() if self._consumed_result_queue() else deadline.run(self.reply_to)

    def _decode_states(self, task_id: str, replies: Iterable[BaseMessage]) -> TaskMeta:
        cache = ResultCache()
        for reply in replies:
            self.take_reply(reply, cache)
        return cache.meta(task_id)

    def _receives_states_of(self, task_id: str) -> bool:
        """Return whether all of a task's states reach the cache by themselves."""
        return is_own_id(task_id) and not self.replies.may_have_missed(task_id)

    def _watch_result(self, task_id: str, *, blocks: bool = False) -> Callable[[], None]:
        """Read a task's states into the cache, until the returned function is called."""
        make_listener = partial(AwaitedTask, self.replies, self.take_reply)
        return self._watch(task_id, make_listener, 0, blocks=blocks)[1]

    def _follow(
        self, task_id: str, *, is_task: bool, blocks: bool
    ) -> tuple[FollowedTask, Callable[[], None]]:
        """Read a task's current and later states, until the returned function is called."""
        make_listener = partial(FollowedTask, self.replies, self._decode_reply)
        is_cached = self.replies.has_final_state(task_id) or self._receives_states_of(task_id)
        if not (is_task and is_cached):
            return self._watch(task_id, make_listener, -RECENT_STATES, blocks=blocks)
        task = make_listener(task_id)
        task.on_no_stream()
        return task, task.close

    def _watch(
        self, task_id: str, make_listener: Callable[[str], L], start: int, *, blocks: bool
    ) -> tuple[L, Callable[[], None]]:
        """blocks: the caller's thread will wait, so its event loop can't do the reading."""
        transport = None if blocks else self._async_transport
        results = None if transport is None else self._open_transports.get(transport)
        if results is None or not results[1].is_stream or self._has_other_results:
            transport = None
        watchers = self._watchers.setdefault(transport or self.link, {})
        key = os.getpid(), start
        while True:
            if (watcher := watchers.get(key)) is None:
                watcher = ResultWatcher(make_listener, start, partial(self._read, transport))
                watcher = watchers.setdefault(key, watcher)  # another thread may have been faster
            if (watched := watcher.add(task_id)) is not None:
                return watched
            if watchers.get(key) is watcher:
                watchers.pop(key, None)

    def _read(self, transport: AsyncTransport | None, watcher: ResultWatcher[Any]) -> Future[None]:
        """Start a watcher's reading, in a transport's event loop or else in a thread."""
        fall_back = partial(watcher.fall_back, partial(self._read_group, transport, watcher))

        def read_in_thread(_: object) -> None:
            # Other results are looked up in the thread of each group.
            if (
                not self._has_other_results
                and self.reply_to() == RESULT_STREAM
                and self.link.has_watches
            ):
                self.link.run_watch(watcher)
            else:
                fall_back()

        async def read_in_loop(transport: AsyncTransport) -> None:
            if transport.connection.capabilities.key_watches:
                await transport.run_watch(watcher)
            else:
                fall_back()

        if transport is None:
            return _start_thread(read_in_thread)
        return transport.background.submit(partial(read_in_loop, transport))

    def _read_group(
        self,
        transport: AsyncTransport | None,
        watcher: ResultWatcher[Any],
        task_ids: list[str],
        start_next_group: Callable[[], None],
    ) -> Future[None]:
        def on_caught_up() -> None:
            watcher.on_caught_up(task_ids)
            start_next_group()

        def read_in_thread(reading: Future[None]) -> None:
            self._load_other_results(task_ids)
            if self.reply_to() == RESULT_STREAM:
                self.link.watch_states(task_ids, watcher.on_message, on_caught_up, until=reading)
            else:
                watcher.on_no_stream(task_ids)

        if transport is None:
            return _start_thread(read_in_thread)
        operation = partial(
            watch_states,
            task_ids=task_ids,
            take=watcher.on_message,
            on_caught_up=on_caught_up,
            has_index=transport.has_stream_index,
        )
        return transport.background.submit(partial(transport.run_until_done, operation))

    @property
    def _has_other_results(self) -> bool:
        """Whether results may also be stored outside the broker."""
        return False

    def _load_other_results(self, task_ids: Iterable[str]) -> None:
        """Cache the results that are stored outside the broker. This may block."""

    def take_reply(self, reply: BaseMessage, cache: ResultCache | None = None) -> None:
        """Decode a worker's result message, and record its task state in the cache."""
        properties = reply.properties
        headers = properties.headers or {}
        if DELETE_HEADER in headers:
            self.replies.forget(properties.correlation_id or "")
            return
        cache = self.replies if cache is None else cache
        end = cache.end_of(properties.correlation_id or "")
        if end is not None and not Report.from_headers(headers).replaces(end):
            return  # a direct reply usually arrives a second time, once it is stored
        if len(reply.body) > SMALL_RESULT_BYTES_MAX:
            queue = self._consumed_result_queue()
            can_read_again = queue is not None and queue.is_stream
            if can_read_again and not self.replies.keep_while_pinned(
                properties.correlation_id or ""
            ):
                return
        if (meta := self._decode_reply(reply)) is not None:
            try:
                cache.record(meta, headers.get(TIMESTAMP_HEADER))
            except ValueError as error:
                log.warning("skipped a result, because it cannot be read: %r", error)

    def _decode_reply(self, reply: BaseMessage) -> TaskMeta | None:
        accept = serialization.content_types(
            self.conf.result_accept_content or self.conf.accept_content
        )
        try:
            properties = reply.properties
            headers = properties.headers or {}
            types = headers.get(TYPES_HEADER)
            meta = TaskMeta.from_wire(
                serialization.decode(properties.content_type, reply.body, accept, types)
            )
        except Exception as error:  # noqa: BLE001 - anybody may write into the stream of results
            log.warning("skipped a result, because it cannot be read: %r", error)
            return None
        _, meta.attempt, meta.is_reusable = Report.from_headers(headers)
        return meta

    def keep_result(
        self, id_: str, value: object, state: str = states.SUCCESS, traceback: str | None = None
    ) -> None:
        """Store a state and a value in the broker, as the result of the task `id_`.

        Raises:
            ImproperlyConfigured: the app has no result backend.
        """
        reply_to = self.reply_to()
        if reply_to is None:
            raise ImproperlyConfigured(
                "this app does not store results: create the app with backend='rpc://'"
            )
        # The polls of older releases skip to the newest state, which would hide a final one.
        may_hide = reply_to == RESULT_STREAM and state not in {*states.READY_STATES, SAVED}
        if may_hide and self.look_up(id_, is_poll=True).is_ready:
            return
        meta = TaskMeta(id_, state, value, traceback)
        outgoing = state_message(meta, reply_to, id_, self.conf.result_serializer)
        # Don't cache the state of another process's task, because the broker may already hold a
        # final state for it.
        if reply_to != RESULT_STREAM or is_own_id(id_):
            self.replies.record(meta, (outgoing.properties.headers or {})[TIMESTAMP_HEADER])
        batch = OutgoingBatch()
        batch.messages.append(outgoing)
        self._send(batch)

    def forget_result(self, task_id: str) -> None:
        """Delete a task's result from the broker, and from this process's memory.

        In the event loop of `open`, the broker is asked in the background.

        Raises:
            OperationalError: the broker is unreachable.
        """
        if self.reply_to() == RESULT_STREAM:
            may_be_late = self.replies.has_final_state(task_id) and result_store_wait_s(task_id) > 0
            operation = partial(delete_result, task_id=task_id, may_be_late=may_be_late)
            transport = self._async_transport
            if transport is None:
                self.link.run_on_idle_channel(
                    partial(operation, has_index=self.link.has_stream_index)
                )
            elif transport.background.is_in_loop_thread:
                transport.start_unattended(
                    partial(operation, has_index=transport.has_stream_index),
                    self.conf.task_publish_timeout,
                    must_finish=True,
                )
            else:
                self._run_operation(partial(operation, has_index=transport.has_stream_index))
        self.replies.forget(task_id)

    # Sending

    def _send(self, batch: OutgoingBatch) -> None:
        """Publish messages, and wait until the broker has them.

        Raises:
            OperationalError: the broker didn't confirm them in time.
        """
        transport = self._async_transport
        if transport is None or transport.background.is_blocked_by_caller:
            self.link.send(batch)
        else:
            send = partial(transport.send_call, batch, self.conf.task_publish_timeout)
            transport.background.run_from_thread(send)

    async def _send_async(self, batch: OutgoingBatch) -> None:
        """Publish messages from trio or asyncio code, and wait until the broker has them."""
        transport = self._async_transport
        if transport is None:
            await self.link.send_async(batch)
        else:
            send = partial(transport.send_call, batch, self.conf.task_publish_timeout)
            await transport.background.run_from_any_loop(send)

    def _run_operation(self, operation: Operation[T]) -> T:
        """Run a multi-step broker operation, and return its result."""
        transport = self._async_transport
        if transport is None or transport.background.is_blocked_by_caller:
            return self.link.run_operation(operation)
        run = partial(
            transport.run_operation_with_timeout, operation, self.conf.task_publish_timeout
        )
        return transport.background.run_from_thread(run)

    async def _run_operation_async(
        self, operation: Operation[T], *, must_finish: bool = False
    ) -> T:
        """Run a multi-step broker operation from trio or asyncio code, and return its result.

        must_finish: the operation continues if the caller is cancelled.
        """
        transport = self._async_transport
        if transport is None:
            return await run_in_thread(partial(self.link.run_operation, operation))
        run = partial(
            transport.run_operation_with_timeout, operation, self.conf.task_publish_timeout
        )
        if must_finish:
            return await await_future(transport.background.submit(run, must_finish=True))
        return await transport.background.run_from_any_loop(run)

    def _start_operation(self, operation: Operation[None]) -> None:
        """Start a broker operation that nobody waits for, even while the caller is cancelled."""
        transport = self._async_transport
        if transport is None:
            trio.lowlevel.start_thread_soon(
                partial(self.link.run_operation, operation), lambda _: None
            )
        else:
            timeout_s = self.conf.task_publish_timeout
            run = partial(transport.run_operation_with_timeout, operation, timeout_s)
            transport.background.submit(run, must_finish=True)


def _start_thread(read: Callable[[Future[None]], None]) -> Future[None]:
    """Run a function in a thread. It gets its own future, to see whether that is cancelled."""
    reading: Future[None] = Future()

    def finish(outcome: Outcome[None]) -> None:
        with suppress(InvalidStateError):  # it is cancelled
            if isinstance(outcome, Error):
                reading.set_exception(outcome.error)
            else:
                reading.set_result(None)

    trio.lowlevel.start_thread_soon(partial(copy_context().run, read, reading), finish)
    return reading
