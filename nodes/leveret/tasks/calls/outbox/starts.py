"""Waits for a run whose start has committed, but is still in an outbox.

A row is deleted only after the broker has confirmed it. So once no row has the start, the broker
knows the run, or nobody has started it. Only the outbox's sender sends the row.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import cache
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, TypeAlias
from weakref import WeakSet

from leveret.client import AccessRefused, NotFound
from leveret.client.blocking.interruptible import start_thread
from leveret.client.loops import current_loop
from leveret.task_protocol.histories import records
from leveret.tasks.endpoint.async_bridge import await_future
from leveret.tasks.endpoint.deadlines import NO_DEADLINE, Deadline
from leveret.tasks.exceptions import OperationalError

if TYPE_CHECKING:
    from leveret.tasks.endpoint.batch import OutgoingBatch
    from leveret.tasks.endpoint.operations import OperationChannel
    from leveret.tasks.signature import SignatureApp

START_WAIT_S: Final = 30.0
BLIND_WAIT_S: Final = 2.0
"""How long to wait if an outbox can't be asked, for example because it has no engine yet."""
FIRST_PAUSE_S: Final = 0.01
PAUSE_MAX_S: Final = 0.5
SEARCHES_MAX: Final = 4

Search: TypeAlias = Callable[[str], bool | None]
"""Returns whether a pending row of one table contains a text, and if so, has it sent first. Returns
None if the table can't be asked."""
search_providers: Final[WeakSet[Callable[[Any], list[Search]]]] = WeakSet()
"""For each outbox of this process, a function that returns its searches for an app."""


def start_markers(batch: OutgoingBatch) -> list[str]:
    """Return a text for each run that a batch starts, by which its row can be found."""
    queues = (outgoing.routing_key for outgoing in batch.messages)
    return [_marker(queue) for queue in queues if records.is_history_queue(queue)]


def _marker(run: str) -> str:
    return sha256(run.encode()).hexdigest()  # no database needs to escape these characters


@cache
def _search_slots(_pid: int) -> threading.Semaphore:
    """Return the limit for searches, each of which may open a connection to a database."""
    return threading.Semaphore(SEARCHES_MAX)


def _search_all(searches: list[Search], marker: str) -> bool | None:
    answers, failure = set(), None
    for search in searches:
        try:
            answers.add(search(marker))
        except Exception as error:  # noqa: BLE001 - another database may have the row
            failure = error
        if True in answers:
            return True
    if failure is not None:
        raise OperationalError(
            f"the broker doesn't know this run, and the outbox can't be searched for it: {failure}"
        ) from failure
    return None if None in answers else False


class PendingStart:
    """The start of the run whose history is the queue `run`.

    Its waits raise `OperationalError` if the start stays in an outbox, or a database fails.
    """

    def __init__(self, app: SignatureApp, run: str) -> None:
        self._app = app
        self._run = run

    def wait(self, deadline: Deadline = NO_DEADLINE, limit_s: float = START_WAIT_S) -> None:
        """Block while the start is in an outbox."""
        began_s = time.monotonic()
        while self._searches() and not self._app._run_operation(self._has_arrived):
            if not (pause_s := self._pause_s(self._search().result(), began_s, limit_s)):
                return
            time.sleep(pause_s)
            deadline.check_caller()

    async def wait_async(self, limit_s: float = START_WAIT_S) -> None:
        """Like `wait`, for trio and asyncio."""
        began_s, app = time.monotonic(), self._app
        while self._searches() and not await app._run_operation_async(self._has_arrived):
            if not (pause_s := self._pause_s(await await_future(self._search()), began_s, limit_s)):
                return
            await current_loop().sleep(pause_s)

    def _searches(self) -> list[Search]:
        return [search for provide in list(search_providers) for search in provide(self._app)]

    async def _has_arrived(self, channel: OperationChannel) -> bool:
        with suppress(NotFound, AccessRefused):
            # An empty history isn't enough: its sender declares it before it publishes the start.
            history = await channel.declare_queue(self._run, passive=True)
            return bool(history.message_count or history.consumer_count)
        return False

    def _search(self) -> Future[bool | None]:
        """Search in a new thread, whose connections see just what has committed."""
        found: Future[bool | None] = Future()
        searches = self._searches()

        def search() -> None:
            try:
                with _search_slots(os.getpid()):
                    found.set_result(_search_all(searches, _marker(self._run)))
            except BaseException as error:  # noqa: BLE001 - the waiting caller raises it
                found.set_exception(error)

        # A pool would take no work once the main thread has ended.
        start_thread(threading.Thread(target=search, name="leveret outbox search", daemon=True))
        return found

    def _pause_s(self, found: bool | None, began_s: float, limit_s: float) -> float:  # noqa: FBT001 - a result
        """Return how long to pause before the next search, or 0 if the wait is over."""
        waited_s = time.monotonic() - began_s
        if found is False or (found is None and waited_s > BLIND_WAIT_S):
            return 0
        if waited_s > limit_s:
            workflow, id_ = records.split_history_queue_name(self._run)
            raise OperationalError(
                f"the start of run {id_} of {workflow} has committed, but the outbox hasn't sent "
                f"it within {limit_s:g} s. Try again later, and see the log for the reason"
            )
        return min(max(waited_s, FIRST_PAUSE_S), PAUSE_MAX_S)
