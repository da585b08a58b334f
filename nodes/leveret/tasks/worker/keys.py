"""The keys of unique tasks in a worker: made sure of before a task, given back behind it."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any, Final

import trio

from leveret.client import ClientError, ConnectionClosed
from leveret.tasks import clock, states
from leveret.tasks.endpoint.keys import FOR_HEADER, FOR_MAX_S, HEADER, free, marked, take
from leveret.tasks.endpoint.native import TrioLink
from leveret.tasks.exceptions import Retry
from leveret.tasks.message import Request
from leveret.tasks.running import REPLACED, Ended

from .holding import GivenBack, Holding

log = logging.getLogger("leveret.tasks.worker")

RENEWED_MS: Final = 60_000
"""How long a key outlives its worker if its task does not."""
AGAIN_S: Final = 0.5
AGAIN_MAX_S: Final = 30.0
"""Before a task looks again whether its key is free: at first, and in the end."""


class Keys:
    """Knows what has to be done about keys as tasks begin and end."""

    def __init__(self, link: TrioLink, holding: Holding, nursery: trio.Nursery) -> None:
        self._link = link
        self._holding = holding
        self._nursery = nursery
        self._renewing: dict[str, trio.CancelScope] = {}

    async def take(self, request: Request, *, is_early: bool) -> None:
        """Have a task keep its key while it runs, which it had from its call on.

        If its caller died in between, or its time was over, another one may have the key: then it
        waits for that one's end.

        is_early: its message is acknowledged before it runs. If this worker dies nobody hears of
            the task again, so its key stands only as long as the worker says so.

        Raises:
            GivenBack: somebody else is to have the message.
        """
        key, wait_s = str(request.headers[HEADER]), AGAIN_S
        try:
            while (holder := await self._link.follow(take(key, request.id))) is not None:
                log.info(
                    "task %s is waiting for task %s, which has the same unique key",
                    request.id,
                    holder,
                )
                await self._holding.wait(wait_s)
                wait_s = min(2 * wait_s, AGAIN_MAX_S)
            if is_early:
                await self._link.channel.purge_queue(key)
                await self._link.send(marked(key, request.id, RENEWED_MS))
                scope = self._renewing[request.id] = trio.CancelScope()
                self._nursery.start_soon(self._renew, key, request.id, scope)
            else:
                await self._link.send(marked(key, request.id, _for_ms(request)))
        except ClientError as error:
            log.warning(
                "could not check whether task %s is a duplicate, so the task goes back to its "
                "queue. Reason: %s",
                request.id,
                error,
            )
            if not isinstance(error, ConnectionClosed):
                await self._holding.wait(AGAIN_MAX_S)
            raise GivenBack from error

    async def _renew(self, key: str, id_: str, scope: trio.CancelScope) -> None:
        with scope:
            while True:
                await trio.sleep(RENEWED_MS / 3000)
                try:
                    await self._link.send(marked(key, id_, RENEWED_MS))
                except ClientError as error:
                    log.info(
                        "could not renew the lock of the unique task %s; trying again. Reason: %s",
                        id_,
                        error,
                    )

    def rest(self, id_: str) -> None:
        """Renew a key no longer: its task does not run any more."""
        if id_ in self._renewing:
            self._renewing.pop(id_).cancel()

    async def settle(self, request: Request, ended: Ended) -> None:
        """Give a key back, unless the task runs again."""
        if ended.state == REPLACED and ended.value.sig.subtask_type is None:
            # What runs in its place does so under its id.
            headers = ended.value.sig.options.setdefault("headers", {})
            headers.update({name: request.headers.get(name) for name in (HEADER, FOR_HEADER)})
        elif isinstance(ended.value, Retry):
            again: Any = ended.value.sig
            left_s = (again.eta - clock.now()).total_seconds()
            for_ms = _for_ms(request) + max(int(left_s * 1000), 0)
            try:
                await self._link.send(marked(str(request.headers[HEADER]), request.id, for_ms))
            except ClientError as error:
                log.info(
                    "a duplicate of task %s might run, because the worker could not renew the "
                    "task's lock. Reason: %s",
                    request.id,
                    error,
                )
        elif not (ended.state == states.REJECTED and ended.value.requeue):
            await self.give_back(request.headers, request.id)

    async def give_back(self, headers: Mapping[str, object], id_: object) -> None:
        """Give a key back, if the headers of a task name one."""
        if HEADER in headers:
            try:
                await self._link.follow(free(str(headers[HEADER]), str(id_)))
            except ClientError as error:
                log.warning(
                    "could not release the lock of the unique task %s, so duplicates are skipped "
                    "until the lock expires. Reason: %s",
                    id_,
                    error,
                )


def _for_ms(request: Request) -> int:
    said = request.headers.get(FOR_HEADER)
    return said if isinstance(said, int) else int(FOR_MAX_S * 1000)
