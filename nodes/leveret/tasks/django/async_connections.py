"""The database connections of `async def` tasks and steps.

Django's async ORM runs all queries in one thread, with one connection. Tasks go on sharing it,
because a hundred of them would exhaust the database's connections. Only a task whose hooks have set
something up in its thread, such as a tenant, queries from that thread.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final

from asgiref.sync import AsyncToSync, SyncToAsync
from django.db import close_old_connections, connections

from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.runtime import tenants
from leveret.tasks.runtime.current import current_call
from leveret.tasks.runtime.hook_thread import Database

PING_INTERVAL_S: Final = 1.0
"""How often, at most, a connection that other tasks keep open is tested for a new task."""


def submit_query(function: Callable[..., object], *args: object) -> Future[object]:
    """Call a function in the thread in which the current coroutine's queries run."""
    thread = getattr(AsyncToSync.executors, "current", None) or SyncToAsync.single_thread_executor
    return thread.submit(function, *args)


class DjangoDatabase(Database):
    """Replaces broken and expired connections around each task, as for plain tasks."""

    is_used = True
    own_receiver_count = 2

    def __init__(self) -> None:
        self._sharing_tasks: set[object] = set()
        self._next_ping_at = 0.0

    @contextmanager
    def shared(self) -> Generator[None]:
        if (call := current_call.get()) and (tenant := tenants.from_headers(call[1].headers)):
            raise ImproperlyConfigured(
                f"the schema {tenant!r} can't be selected for an async task that runs on trio, "
                "with gevent or eventlet, or eagerly. Write the task with a plain def, or run it "
                "on asyncio in a worker with the pool prefork or threads"
            )
        if self._sharing_tasks and (now := time.monotonic()) >= self._next_ping_at:
            self._next_ping_at = now + PING_INTERVAL_S
            SyncToAsync.single_thread_executor.submit(close_broken_connections, always_ping=True)
        else:
            self._check_shared_connections()
        self._sharing_tasks.add(token := object())
        try:
            yield
        finally:
            self._sharing_tasks.discard(token)
            self._check_shared_connections()

    def _check_shared_connections(self) -> None:
        # Another task may be reading from a cursor. Later queries run after the check.
        check = close_broken_connections if self._sharing_tasks else close_old_connections
        SyncToAsync.single_thread_executor.submit(check)

    def for_hook_thread(self, *, has_locals: bool) -> AbstractContextManager[None]:
        used = connections.all(initialized_only=True)
        return _in_hook_thread(used) if used or has_locals else self._in_shared_thread()

    @contextmanager
    def _in_shared_thread(self) -> Generator[None]:
        hook_thread, AsyncToSync.executors.current = AsyncToSync.executors.current, None
        try:
            with self.shared():
                yield
        finally:
            AsyncToSync.executors.current = hook_thread

    def close_in_thread(self) -> None:
        connections.close_all()


@contextmanager
def _in_hook_thread(used: list[Any]) -> Generator[None]:
    for one in used:  # A call of another task reads the tenant from `connection`.
        connections[one.alias] = one
    yield


def close_broken_connections(*, always_ping: bool = False) -> None:
    """Close this thread's connections that the database has ended."""
    for one in connections.all(initialized_only=True):
        if (always_ping or one.errors_occurred) and one.connection is not None:
            one.errors_occurred = False
            if not one.is_usable():
                one.close()
