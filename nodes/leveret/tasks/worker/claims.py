"""Who runs what for long, so that it does not begin elsewhere when its worker changes its node.

The broker gives a task again whose worker it has lost, though that goes on, and is at another node
a moment later. So a worker claims the tasks that it has run for some seconds, and all its running
tasks as soon as it reconnects: the exchange `celery.running` leads to a queue of its own by their
ids. A worker that is given such a task again finds this binding, and waits for the end. When the
first worker has been away for `AWAY_S`, the broker removes its queue, and the task begins again.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from leveret.client import ClientError, Properties, Unroutable
from leveret.tasks.ids import new_id

from .finished import is_unique, run_of
from .together import Together

if TYPE_CHECKING:
    from leveret.client import Channel
    from leveret.tasks.endpoint.native import TrioLink
    from leveret.tasks.message import Request

    from .holding import Holding
    from .registry import Registry

log = logging.getLogger("leveret.tasks.worker")

EXCHANGE: Final = "celery.running"
LOOK_S: Final = 5.0
"""Between two looks at what runs: a task that is there at both is claimed."""
AWAY_S: Final = 10.0
"""How long a claim stands whose worker is lost: much longer than it takes to find another node."""
KEPT_S: Final = 600.0
"""How long others can find out that a claimed task has ended: the broker may keep no result."""
GOODBYE_S: Final = 1.0
_ENDED: Final = "ended."
"""Before the id of a task that does not run any more."""


class Claims:
    """Claims the tasks of one worker, and knows those of the others."""

    def __init__(self, link: TrioLink, registry: Registry) -> None:
        self._link = link
        self._registry = registry
        self._queue = ""
        """To which the exchange leads; none before there is a claim."""
        self._claimed: set[str] = set()
        self._ended: dict[str, float] = {}
        """Until when it is told of a task that it has ended."""
        self._others = Together(self._look)
        self._pause = trio.CancelScope()
        """Around the wait between two looks."""

    # Our own

    async def keep(self, channel: Channel) -> None:
        """Claim what runs for long, until cancelled."""
        self._queue = ""
        try:
            await self._claim(channel)
        finally:
            if self._queue and not self._ended:
                # What was cut short may begin elsewhere at once.
                with trio.move_on_after(GOODBYE_S, shield=True), suppress(ClientError):
                    await channel.delete_queue(self._queue)

    async def _claim(self, channel: Channel) -> None:
        seen: set[str] = set()
        bound: set[str] = set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._claim_when_interrupted)
            while True:
                self._pause = trio.CancelScope()
                running = self._running()
                self._claimed |= running & seen
                seen = running
                now = trio.current_time()
                self._ended = {key: until for key, until in self._ended.items() if until > now}
                wanted = self._claimed | {_ENDED + key for key in self._ended}
                if wanted and not self._queue:
                    self._queue = await nursery.start(_answer, channel)
                for key in wanted - bound:
                    await channel.bind_queue(self._queue, EXCHANGE, key)
                for key in bound - wanted:
                    await channel.unbind_queue(self._queue, EXCHANGE, key)
                bound = wanted
                with self._pause:
                    await trio.sleep(LOOK_S)

    def _running(self) -> set[str]:
        return {run_of(request) for request, _ in list(self._registry.active.values())}

    async def _claim_when_interrupted(self) -> None:
        """Claim all running tasks when the broker is about to give them to other workers."""
        while True:
            await self._link.connection.wait_interrupted()
            self._claimed |= self._running()
            self._pause.cancel()

    async def tell_end(self, request: Request) -> None:
        """Have others know that a task has ended here of which they have the message by now."""
        key = run_of(request)
        if key not in self._claimed:
            return
        self._ended[key] = trio.current_time() + KEPT_S
        if not self._queue:
            self._pause.cancel()
            return  # the claims are about to be made, and this one with them
        try:
            async with self._link.connection.channel() as channel:
                await channel.bind_queue(self._queue, EXCHANGE, _ENDED + key)
        except ClientError as error:
            log.warning(
                "could not report that task %s has ended, so the task may run again. Reason: %s",
                request.id,
                error,
            )

    def leave(self, request: Request) -> None:
        """Note that a task runs here no longer."""
        self._claimed.discard(run_of(request))

    # The others'

    async def has_ended(self, request: Request, holding: Holding) -> bool:
        """Whether another worker has run a task; waits while one runs it.

        Raises:
            GivenBack: this worker stops meanwhile.
        """
        if not is_unique(request.id):
            return False
        key = run_of(request)
        while (found := await self._others.about(key)) == "" and key not in self._claimed:
            log.info(
                "task %s was delivered again, but another worker is still running it; waiting for "
                "that worker to finish",
                request.id,
            )
            await holding.wait(LOOK_S)
        return found == _ENDED

    async def _look(self, keys: set[str]) -> dict[str, str]:
        """Return which tasks are claimed, with what is before their id."""
        ways = [(prefix, key) for prefix in ("", _ENDED) for key in keys]
        async with self._link.connection.channel() as channel:
            await channel.declare_exchange(EXCHANGE)
            errors = await channel.publish_all(
                (EXCHANGE, prefix + key, Properties(), b"", True) for prefix, key in ways
            )
        for error in errors:
            if error is not None and not isinstance(error, Unroutable):
                raise error
        found = zip(ways, errors, strict=True)
        return {key: prefix for (prefix, key), error in found if error is None}


async def _answer(channel: Channel, task_status: trio.TaskStatus[str]) -> None:
    """Have a queue for as long as the worker is there; who finds the way to it knows enough."""
    name = f"celery.worker.{new_id()}"
    await channel.declare_exchange(EXCHANGE)
    await channel.declare_queue(name, arguments={"x-expires": int(AWAY_S * 1000)})
    async with channel.consume(name, no_ack=True) as questions:
        task_status.started(name)
        async for _ in questions:
            pass
