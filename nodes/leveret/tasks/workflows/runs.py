"""The runs of an app's workflows in one worker, which takes a run when its wake-up arrives."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from leveret.amqp.errors import IN_USE
from leveret.client import AccessRefused, ClientError, Message, NotFound
from leveret.client.errors import is_passing
from leveret.histories import records
from leveret.histories.history import History
from leveret.tasks.endpoint.native import TrioLink, is_over
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.routing import Queue

from . import messages
from .activation import Activation, Surroundings
from .errors import UnknownRun
from .reader import NO_TIMEOUT, Delivered
from .sources import forward
from .steps import InThread
from .writer import Writer, send

if TYPE_CHECKING:
    from .workflow import Workflow

log = logging.getLogger("leveret.tasks.workflows")

WAKEUPS_MAX: Final = 200
"""Wake-ups of one workflow that a worker holds. Each run in its memory has one, and a channel."""
CROWDED: Final = WAKEUPS_MAX * 3 // 4
THREADS_MAX: Final = 40
"""Plain functions of all runs in a worker that run at the same time."""
GATHER_S: Final = 0.05
"""The longest time that a wake-up waits for others, if many runs are woken in a row."""
GAP_S: Final = 0.008
"""After this time without a further wake-up, those that have come wait no longer."""
AGAIN_S: Final = 1.0
"""The pause after an error of the broker."""
AGAIN_MAX_S: Final = 30.0
"""The pause after an unexpected error."""
BUSY_S: Final = (0.005, 0.02, 0.1, 0.4)
"""The pauses between tries to take a run from a worker that may be just leaving it."""
BUSY_MS: Final = 2_000
"""If the other worker stays, the wake-up waits so long in the broker."""
MISSING_MS: Final = (0, 1_000, 4_000, 16_000, 60_000, 300_000, 1_800_000)
"""How long a wake-up waits each time if its record isn't in the history yet. Its publisher may
be reconnecting. After the last time, the record is taken for never confirmed."""


async def serve(
    workflows: Iterable[Workflow[..., Any]],
    link: TrioLink,
    *,
    in_thread: InThread,
    stop: trio.Event,
) -> None:
    """Continue runs until `stop` is set, and return when their last steps have ended.

    in_thread: runs a function in a thread.
    """
    known = list(workflows)
    if known and link.connection.guarantee != "exactly once":
        raise ImproperlyConfigured(
            "workflows need a Leveret broker, but this worker's broker is not Leveret. Set "
            "broker_url to a Leveret node"
        )
    async with trio.open_nursery() as nursery:
        for workflow in known:
            runs = Runs(workflow, link, in_thread, stop)
            nursery.start_soon(_keep_consuming, link, stop, runs.queue, runs.consume)
            for source in workflow.sources:
                consume = partial(forward, source, workflow.app.conf.task_serializer, link, stop)
                nursery.start_soon(_keep_consuming, link, stop, source.queue, consume)


async def _keep_consuming(
    link: TrioLink, stop: trio.Event, queue: Queue, consume: Callable[[], Awaitable[None]]
) -> None:
    while not stop.is_set() and not is_over(link.connection):
        try:
            await link.declare(queue)
            await consume()
        except* ClientError as errors:
            why = errors.exceptions[0]
            log.warning(
                "could not consume from queue %s; trying again. Reason: %s", queue.name, why
            )
            link.forget(queue)
            await trio.sleep(AGAIN_S)


class Runs:
    """Consumes the wake-ups of one workflow."""

    def __init__(
        self, workflow: Workflow[..., Any], link: TrioLink, in_thread: InThread, stop: trio.Event
    ) -> None:
        self.queue = messages.wakeups_of(workflow.name)
        self._workflow = workflow
        self._link = link
        self._stop = stop
        self._worker = Surroundings(link, in_thread, stop, self._is_crowded)
        self._wakeups: dict[str, list[Delivered]] = {}
        """By the queues with the histories."""
        self._active: dict[str, Activation] = {}
        self._gathered: list[str] = []
        """The runs of the next group."""
        self._group: set[str] = set()
        """The runs of the latest group that are still in this worker."""
        self._group_ends = trio.CancelScope()
        self._is_gathering = False

    async def consume(self) -> None:
        """Continue runs until the worker stops."""
        self._wakeups.clear()
        self._gathered, self._is_gathering = [], False
        async with self._link.connection.channel() as channel, trio.open_nursery() as self._nursery:
            await self._declare_listings()
            async with channel.consume(
                self.queue.name, prefetch=WAKEUPS_MAX, arguments=NO_TIMEOUT
            ) as deliveries:
                with trio.CancelScope() as scope:
                    self._nursery.start_soon(self._cancel_when_stopped, scope)
                    await deliveries.hand_to(self._take)

    async def _declare_listings(self) -> None:
        for state in records.LISTED:
            name = records.listing(self._workflow.name, state)
            await self._link.channel.declare_exchange(name, "fanout", internal=True)

    async def _cancel_when_stopped(self, scope: trio.CancelScope) -> None:
        await self._stop.wait()
        scope.cancel()
        for active in self._active.values():
            active.reader.notify()

    def _is_crowded(self) -> bool:
        return sum(map(len, self._wakeups.values())) >= CROWDED

    def _take(self, message: Message) -> None:
        try:
            wakeup = Delivered.of(message)
        except Exception:  # noqa: BLE001 - anybody may write anything into a queue
            wakeup = Delivered(records.Record(""), message)
        record = wakeup.record
        run, early_ms = record.run, record.due_ms - messages.now_ms()
        if not run.startswith(f"{self.queue.name}/") or len(run.encode()) > records.NAME_BYTES_MAX:
            log.warning(
                "dropped a message from queue %s, because it does not belong to any workflow run",
                self.queue.name,
            )
            self._nursery.start_soon(wakeup.ack)
        elif record.kind == records.TIMER and early_ms > 0:  # the broker's clock is ahead
            self._nursery.start_soon(self._postpone, wakeup, early_ms)
        elif run in self._wakeups:
            self._wakeups[run].append(wakeup)
            if run in self._active:
                self._active[run].reader.notify()
        else:
            self._wakeups[run] = [wakeup]
            self._gathered.append(run)
            if not self._is_gathering:
                self._is_gathering = True
                self._nursery.start_soon(self._begin_groups)

    async def _begin_groups(self) -> None:
        """Begin a lone run at once, and those that are woken meanwhile together.

        Runs that begin together share their round trips and disk syncs, which cost more than all
        the other work of a short run.
        """
        while self._gathered:
            runs, self._gathered = self._gathered, []
            self._group = set(runs)
            for run in runs:
                self._nursery.start_soon(self._attend, run, self._wakeups[run])
            with trio.move_on_after(GATHER_S):
                with trio.CancelScope() as self._group_ends:
                    await trio.sleep_forever()
                count = 1
                while count < len(self._gathered) < CROWDED:
                    count = len(self._gathered)
                    await trio.sleep(GAP_S)
        self._is_gathering = False

    async def _attend(self, run: str, wakeups: list[Delivered]) -> None:
        """Activate a run until all its wake-ups are done."""
        while wakeups and not self._stop.is_set() and not is_over(self._link.connection):
            try:
                await self._activate(run, wakeups)
            except ClientError as error:
                log.warning(
                    "could not continue the workflow run %s; trying again. Reason: %s", run, error
                )
                await trio.sleep(AGAIN_S)
                await self._make_room(wakeups)
            except Exception:
                log.exception("an unexpected error stopped the workflow run %s; trying again", run)
                await self._settle(wakeups, list(wakeups), lambda _: int(AGAIN_MAX_S * 1000))
            # After a reconnect, the broker delivers them again.
            wakeups[:] = [wakeup for wakeup in wakeups if not wakeup.message.is_stale]
        del self._wakeups[run]
        self._group.discard(run)
        if not self._group:
            self._group_ends.cancel()

    async def _activate(self, run: str, wakeups: list[Delivered]) -> None:
        first = list(wakeups)
        for pause_s in (*BUSY_S, None):
            active = self._active[run] = Activation(self._workflow, run, wakeups, self._worker)
            try:
                done = await active.run()
            except AccessRefused as error:
                if not error.reply_text.endswith(IN_USE):
                    raise
            except NotFound as error:
                if active.reader.is_loaded:
                    await self._declare_listings()  # somebody may have deleted one
                if is_passing(error) or active.reader.is_loaded:
                    raise
                await self._without_history(run, wakeups, first)
                return
            else:
                await self._settle(wakeups, done, partial(_missing_ms, active.reader.history))
                if not done:
                    await self._make_room(wakeups)
                return
            finally:
                del self._active[run]
            if pause_s is None or self._is_crowded():
                break
            await trio.sleep(pause_s)
        await self._settle(wakeups, first, lambda _: BUSY_MS)

    async def _without_history(
        self, run: str, wakeups: list[Delivered], done: list[Delivered]
    ) -> None:
        """Drop the wake-ups of a run that was deleted, and tell those who wait for an answer."""
        writer = Writer(self._workflow.app, self._link, run)
        for record, _ in done:
            await writer.reply(record, UnknownRun.named(run))
        await self._settle(wakeups, done, lambda _: None)

    async def _make_room(self, wakeups: list[Delivered]) -> None:
        """Move wake-ups to the end of their queue if other runs may be waiting there."""
        if self._is_crowded() and not self._stop.is_set():
            await self._settle(wakeups, list(wakeups), lambda _: 0)

    async def _settle(
        self,
        wakeups: list[Delivered],
        chosen: list[Delivered],
        delay_ms: Callable[[records.Record], int | None],
    ) -> None:
        """Acknowledge wake-ups. Those that have a delay come again after it."""
        for wakeup in chosen:
            if wakeup in wakeups:
                after_ms = delay_ms(wakeup.record)
                await (wakeup.ack() if after_ms is None else self._postpone(wakeup, after_ms))
                wakeups.remove(wakeup)

    async def _postpone(self, wakeup: Delivered, after_ms: int) -> None:
        while not wakeup.message.is_stale and not self._stop.is_set():
            try:
                await send(
                    self._link, messages.to_workers(wakeup.record, wakeup.record.run, after_ms)
                )
            except ClientError as error:
                log.warning("could not postpone the workflow run %s: %s", wakeup.record.run, error)
                await trio.sleep(AGAIN_S)
            else:
                await wakeup.ack()
                return


def _missing_ms(history: History, wakeup: records.Record) -> int | None:
    """Return when to look again for the record of a wake-up; None if there is no need."""
    # The worker that answers a query deletes its record.
    waits = MISSING_MS[:2] if wakeup.kind == records.QUERY else MISSING_MS
    if not wakeup.id or history.knows(wakeup.id) or not 0 <= wakeup.tries < len(waits):
        return None
    wakeup.tries += 1
    return waits[wakeup.tries - 1]
