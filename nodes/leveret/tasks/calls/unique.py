"""Unique tasks: of those with the same key one waits or runs at a time.

A call takes its key, see `keys`, before its message leaves. The task's worker gives the key back
before it tells how the task ended. It makes sure of the key when the task begins, so that two never
run together, whatever was killed between.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from leveret.client import ClientError, ConnectionClosed, TimedOut
from leveret.tasks.current import running
from leveret.tasks.endpoint.keys import (
    FOR_HEADER,
    FOR_MAX_S,
    HEADER,
    IDLE_MS,
    PREFIX,
    check_key,
    free,
    marked,
    named,
    take,
    value_of,
)
from leveret.tasks.exceptions import DuplicateTaskError, ImproperlyConfigured, OperationalError
from leveret.tasks.runnable import Runnable

if TYPE_CHECKING:
    from leveret.tasks.endpoint.batch import Batch
    from leveret.tasks.result import AnyResult, AsyncResult
    from leveret.tasks.signature import Caller, Signature

log = logging.getLogger("leveret.tasks.unique")

FOR_S: Final = Runnable.unique_for


@dataclass(frozen=True)
class Key:
    """What a call asks for before it is sent.

    name: of its queue. raises: whether who calls is to hear of another one as an error.
    """

    name: str
    task_id: str
    for_ms: int
    raises: bool = False

    def mark(self) -> Batch:
        """Return what says that the task has left."""
        return marked(self.name, self.task_id, self.for_ms)


def call(app: Caller, batch: Batch, key: Key, result: AnyResult) -> AnyResult:
    """Call a task if its key is free; return its result, or that of the one that has the key.

    Raises:
        OperationalError: the broker does not take it. DuplicateTaskError: see `present`.
    """
    holder = app._ask(take(key.name, key.task_id))
    if holder is not None:
        return present(app, result, key, holder)
    try:
        app._send(batch)
    except OperationalError as error:
        if _is_refusal(error):
            app._ask(free(key.name, key.task_id))
        raise
    with suppress(OperationalError):  # the task is on its way; it makes sure of its key itself
        app._send(key.mark())
    return result


async def call_async(app: Caller, batch: Batch, key: Key, result: AnyResult) -> AnyResult:
    """Do as `call`, in a task of trio or asyncio."""
    holder = await app._ask_async(take(key.name, key.task_id))
    if holder is not None:
        return present(app, result, key, holder)
    try:
        await app._send_async(batch)
    except OperationalError as error:
        if _is_refusal(error):
            await app._ask_async(free(key.name, key.task_id))
        raise
    with suppress(OperationalError):
        await app._send_async(key.mark())
    return result


def _is_refusal(error: OperationalError) -> bool:
    """Whether the broker is there and said no; else the key comes free by itself."""
    cause = error.__cause__
    return isinstance(cause, ClientError) and not isinstance(cause, ConnectionClosed | TimedOut)


def present(app: Caller, called: AnyResult, key: Key, holder: str) -> AsyncResult[Any]:
    """Return the result of the task that has a key, for who called another one.

    Raises:
        DuplicateTaskError: who called wants that.
    """
    log.info(
        "skipped a duplicate task, because the earlier task %s has the same unique key (%s)",
        holder,
        key.name,
    )
    now = running.get()
    if now is not None and called.as_tuple() in now[1].children:
        now[1].children.remove(called.as_tuple())
    if key.raises:
        raise DuplicateTaskError(holder)
    found: AsyncResult[Any] = app.AsyncResult(holder)
    if now is not None:
        now[1].children.append(found.as_tuple())
    return found


# Which key


def is_wanted(app: Caller, task: Signature) -> bool:
    """Whether a call may have a key."""
    known = app.tasks.find(task.task)
    return (known is not None and bool(known.unique)) or "unique_key" in task.options


def key_of(app: Caller, batch: Batch, task: Signature) -> Key | None:
    """Return the key of a single task's call, which its message names from now on.

    None: it has none this time.

    Raises:
        ImproperlyConfigured: `unique`, `unique_for` or `unique_key` cannot be used.
    """
    if task.subtask_type is not None:
        raise ImproperlyConfigured(
            "unique_key works only for single tasks, not for chains or groups"
        )
    known, value = app.tasks.find(task.task), task.options.get("unique_key")
    if value is None:
        if known is None or not known.unique:
            return None
        check_key("unique", known.unique, known.run, known.name)
        value = value_of(known.unique, known.run, task.args, task.kwargs)
        if value is None and callable(known.unique):
            return None
    said = task.options.get("unique_for")
    for_ms = _milliseconds(said or (FOR_S if known is None else known.unique_for))
    raises = task.options.get("raise_on_duplicate")
    if raises is None:
        raises = known is not None and known.raise_on_duplicate
    headers: Any = batch.messages[-1].properties.headers
    key = Key(named(PREFIX, task.task, value), task.options["task_id"], for_ms, raises=bool(raises))
    headers.update({HEADER: key.name, FOR_HEADER: for_ms})
    # Until the task is due nobody can renew it.
    key = replace(key, for_ms=for_ms + int(headers.get("x-delay") or 0))
    if key.for_ms > IDLE_MS:
        days_max = IDLE_MS // 86_400_000
        raise ImproperlyConfigured(
            f"the task {task.task} would hold its unique lock for more than {days_max} days. Use "
            "a shorter countdown, or a shorter unique_for"
        )
    return key


def _milliseconds(seconds: object) -> int:
    try:
        found = float(seconds)  # type: ignore[arg-type]  # a TypeError is told
    except (TypeError, ValueError):
        found = 0.0
    if not 0 < found <= FOR_MAX_S:
        raise ImproperlyConfigured(
            f"unique_for must be a number of seconds, at most {FOR_MAX_S:.0f}, not {seconds!r}"
        )
    return max(int(found * 1000), 1)
