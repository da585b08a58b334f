"""Consumes the wake-ups of an app's workflows, and activates their runs in this worker."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from leveret.amqp.errors import IN_EXCLUSIVE_USE
from leveret.client import AccessRefused, ClientError, Message, NotFound
from leveret.client.errors import is_transient
from leveret.task_protocol.histories import names, run_states
from leveret.task_protocol.histories.history import History
from leveret.task_protocol.histories.records import (
    KeptSignal,
    Query,
    Record,
    Start,
    Timer,
    UnknownRecord,
)
from leveret.task_protocol.work_reports import RunningWork
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.protocol.message import Request
from leveret.tasks.protocol.routing import Queue
from leveret.tasks.transport.async_transport import AsyncTransport, is_closed

from . import kept_signals, messages
from .activation import WorkflowActivation, WorkflowWorkerContext
from .attempt import FailureReporter, StepThreadRunner, ThreadRunner
from .delivered import DeliveredRecord
from .diagnostics import watch_for_blocking
from .errors import UnknownRun
from .large_runs import LargeRuns
from .lock import NO_TIMEOUT_CONSUMER_ARGUMENTS
from .signal_sources import forward_as_signals
from .thread_turns import ThreadTurns
from .wakeup_prefetch import WakeupPrefetch
from .writer import RunWriter, publish_confirmed

if TYPE_CHECKING:
    from .workflow import Workflow

log = logging.getLogger("leveret.tasks.workflows")

_Ack = Callable[[DeliveredRecord], Awaitable[None]]
WAKEUP_PREFETCH: Final = 200
"""The prefetch count for a workflow's wake-up messages. Each run in memory holds one wake-up and
one channel."""
BACKLOG_WAKEUPS_MIN: Final = WAKEUP_PREFETCH * 3 // 4
STEP_THREADS_MAX: Final = 40
"""The maximum number of synchronous step functions that a worker runs at once, across all runs."""
ABANDONED_THREADS_MAX: Final = 1_000
"""How many threads may still hang in functions that have timed out, before other steps wait."""
BATCH_WAIT_MAX_S: Final = 0.05
"""The longest time that a woken run waits to be started together with other runs."""
BATCH_GAP_S: Final = 0.008
"""A batch of woken runs starts once no further wake-up has arrived for this long."""
RETRY_DELAY_S: Final = 1.0
"""The delay before retrying after a broker error."""
UNEXPECTED_ERROR_DELAY_S: Final = 30.0
"""The delay before retrying after an unexpected error."""
LOCK_RETRY_DELAYS_S: Final = (0.005, 0.02, 0.1, 0.4)
"""The delays between attempts to lock a run that another worker may be about to release."""
LOCKED_RUN_DELAY_MS: Final = 2_000
"""How long a wake-up is postponed in the broker if another worker keeps the run locked."""
RELEASE_DELAY_MS: Final = 300
"""The first such delay in a worker that is too busy to wait for the run's release itself."""
MISSING_RECORD_DELAYS_MS: Final = (0, 1_000, 4_000, 16_000, 60_000, 300_000, 1_800_000)
"""The successive delays of a wake-up whose record isn't in the history yet.

Its publisher may be reconnecting. After the last delay, the record counts as never confirmed."""


async def serve_workflows(
    workflows: Iterable[Workflow[..., Any]],
    transport: AsyncTransport,
    *,
    in_thread: ThreadRunner,
    report_failure: FailureReporter,
    watch_steps: Callable[[Callable[[], Iterable[RunningWork]]], None],
    stop: trio.Event,
    slot_count: int,
    is_revoked: Callable[[Request], Awaitable[bool]],
) -> None:
    """Continue runs until `stop` is set, and return when their last steps have ended.

    in_thread: runs a function in a thread.
    watch_steps: gets a function for each workflow, which lists its running steps.
    slot_count: how many runs of a workflow may be in memory, however large their wake-ups are.
    """
    workflow_list = list(workflows)
    if not workflow_list:
        return
    if not transport.connection.capabilities.is_leveret:
        raise ImproperlyConfigured(
            "workflows need a Leveret broker, but this worker's broker is not Leveret. Set "
            "broker_url to a Leveret node"
        )
    limited = [workflow.name for workflow in workflow_list if workflow._limits]
    if limited and not transport.connection.capabilities.run_places:
        raise ImproperlyConfigured(
            f"the workflow {limited[0]} has limits, but the cluster can't enforce them yet. Finish "
            "its upgrade; `leveret ctl cluster status` shows what it waits for"
        )
    large_runs = LargeRuns()
    threads = ThreadTurns(in_thread, STEP_THREADS_MAX)
    with watch_for_blocking():
        async with trio.open_nursery() as nursery:
            for workflow in workflow_list:
                consumer = WakeupConsumer(
                    workflow,
                    transport,
                    threads.run,
                    report_failure,
                    stop,
                    large_runs,
                    slot_count,
                    is_revoked,
                )
                watch_steps(consumer.running_work)
                nursery.start_soon(
                    _keep_consuming, transport, stop, consumer.queue, consumer.consume
                )
                for source in workflow.sources:
                    consume = partial(forward_as_signals, source, workflow.app, transport, stop)
                    nursery.start_soon(_keep_consuming, transport, stop, source.queue, consume)


async def _keep_consuming(
    transport: AsyncTransport,
    stop: trio.Event,
    queue: Queue,
    consume: Callable[[], Awaitable[None]],
) -> None:
    while not stop.is_set() and not is_closed(transport.connection):
        try:
            await transport.declare(queue)
            await consume()
        except* ClientError as errors:
            error = errors.exceptions[0]
            log.warning(
                "could not consume from queue %s; trying again. Reason: %s", queue.name, error
            )
            transport.forget_declaration(queue)
            await trio.sleep(RETRY_DELAY_S)


class WakeupConsumer:
    """Consumes the wake-ups of one workflow."""

    def __init__(
        self,
        workflow: Workflow[..., Any],
        transport: AsyncTransport,
        in_thread: StepThreadRunner,
        report_failure: FailureReporter,
        stop: trio.Event,
        large_runs: LargeRuns,
        slot_count: int,
        is_revoked: Callable[[Request], Awaitable[bool]],
    ) -> None:
        self.queue = messages.wakeup_queue(workflow.name)
        self._workflow = workflow
        self._transport = transport
        self._stop = stop
        self._wakeups: dict[str, list[DeliveredRecord]] = {}
        """The pending wake-ups of each run, by the name of its history queue."""
        self._prefetch = WakeupPrefetch(self._wakeups, WAKEUP_PREFETCH, slot_count)
        self._worker = WorkflowWorkerContext(
            transport,
            in_thread,
            report_failure,
            stop,
            self._has_backlog,
            self._prefetch.holds_up_others,
            self._leave_batch,
            self._has_lone_run,
            self._postpone_wakeups,
            large_runs,
            is_revoked,
        )
        self._activations: dict[str, WorkflowActivation] = {}
        self._next_batch: list[str] = []
        """The woken runs that will be started in the next batch."""
        self._gap_end_s = 0.0
        """When the next batch stops waiting for another wake-up."""
        self._current_batch: set[str] = set()
        """The runs of the most recently started batch that the next batch waits for."""
        self._batch_scope = trio.CancelScope()
        self._is_batching = False

    def running_work(self) -> Iterable[RunningWork]:
        """Describe the step functions that are running."""
        for activation in self._activations.values():
            if activation.steps is not None:
                yield from activation.steps.running_work()

    async def consume(self) -> None:
        """Continue runs until the worker stops."""
        self._wakeups.clear()
        self._next_batch = []
        self._is_batching = False
        async with (
            self._transport.connection.channel() as channel,
            trio.open_nursery() as self._nursery,
        ):
            await self._declare_listing_exchanges()
            async with channel.consume(
                self.queue.name, prefetch=WAKEUP_PREFETCH, arguments=NO_TIMEOUT_CONSUMER_ARGUMENTS
            ) as deliveries:
                with trio.CancelScope() as scope:
                    self._nursery.start_soon(self._cancel_when_stopped, scope)
                    self._nursery.start_soon(self._prefetch.follow_sizes, channel)
                    await deliveries.hand_to(self._on_wakeup)

    async def _declare_listing_exchanges(self) -> None:
        for state in run_states.LISTED_STATES:
            name = names.listing_exchange_name(self._workflow.name, state)
            await self._transport.channel.declare_exchange(name, "fanout", internal=True)
        name = names.revoking_exchange_name(self._workflow.name)
        await self._transport.channel.declare_exchange(name, "direct", internal=True)

    async def _cancel_when_stopped(self, scope: trio.CancelScope) -> None:
        await self._stop.wait()
        scope.cancel()
        self._prefetch.close()
        for activation in self._activations.values():
            activation.reader.notify()

    def _has_backlog(self) -> bool:
        count = sum(map(len, self._wakeups.values()))
        return count >= BACKLOG_WAKEUPS_MIN * self._prefetch.count / WAKEUP_PREFETCH

    def _has_lone_run(self) -> bool:
        return len(self._current_batch) <= 1 and not self._next_batch

    def _on_wakeup(self, message: Message) -> None:
        try:
            wakeup = DeliveredRecord.from_message(message)
        except Exception:  # noqa: BLE001 - anybody may write anything into a queue
            wakeup = DeliveredRecord(UnknownRecord(), message)
        self._prefetch.on_wakeup(wakeup)
        record = wakeup.record
        run = record.run
        early_ms = record.due_ms - messages.now_ms() if type(record) is Timer else 0
        if not run.startswith(f"{self.queue.name}/") or len(run.encode()) > names.NAME_BYTES_MAX:
            log.warning(
                "dropped a message from queue %s, because it does not belong to any workflow run",
                self.queue.name,
            )
            self._nursery.start_soon(wakeup.ack)
        elif type(record) is KeptSignal:
            self._nursery.start_soon(self._send_kept_signal, record, wakeup)
        elif early_ms > 0:  # the broker's clock is ahead
            self._nursery.start_soon(self._postpone, wakeup, early_ms)
        elif run in self._wakeups:
            self._wakeups[run].append(wakeup)
            if run in self._activations:
                self._activations[run].reader.notify()
        else:
            self._wakeups[run] = [wakeup]
            self._next_batch.append(run)
            self._gap_end_s = trio.current_time() + BATCH_GAP_S
            if not self._is_batching:
                self._is_batching = True
                self._nursery.start_soon(self._start_runs_in_batches)

    async def _send_kept_signal(self, kept: KeptSignal, wakeup: DeliveredRecord) -> None:
        writer = RunWriter(self._workflow.app, self._transport, kept.run)
        try:
            await kept_signals.send_again(writer, self._transport, kept)
        except ClientError as error:
            log.warning("could not send a signal to %s; trying again. Reason: %s", kept.run, error)
            await self._postpone(wakeup, LOCKED_RUN_DELAY_MS)
        else:
            await wakeup.ack()

    async def _start_runs_in_batches(self) -> None:
        """Start the first woken run at once, and batch the runs that are woken while it executes.

        Runs that begin together share their round trips and disk syncs, which cost more than all
        the other work of a short run.
        """
        while self._next_batch:
            runs = self._next_batch
            self._next_batch = []
            self._current_batch = set(runs)
            for run in runs:
                self._nursery.start_soon(self._process_wakeups, run, self._wakeups[run])
            with trio.move_on_after(BATCH_WAIT_MAX_S):
                with trio.CancelScope() as self._batch_scope:
                    await trio.sleep_forever()
                while 1 < len(self._next_batch) < BACKLOG_WAKEUPS_MIN:
                    if trio.current_time() >= self._gap_end_s:
                        break
                    await trio.sleep_until(self._gap_end_s)
        self._is_batching = False

    async def _process_wakeups(self, run: str, wakeups: list[DeliveredRecord]) -> None:
        """Activate a run until all its wake-ups are done."""
        while wakeups and not self._stop.is_set() and not is_closed(self._transport.connection):
            try:
                await self._activate(run, wakeups)
            except ClientError as error:
                log.warning(
                    "could not continue the workflow run %s; trying again. Reason: %s", run, error
                )
                await trio.sleep(RETRY_DELAY_S)
                await self._yield_to_other_runs(wakeups)
            except Exception:
                log.exception("an unexpected error stopped the workflow run %s; trying again", run)
                await self._settle_wakeups(
                    wakeups, list(wakeups), lambda _: int(UNEXPECTED_ERROR_DELAY_S * 1000)
                )
            # Drop stale wake-ups, because the broker redelivers them after a reconnect.
            wakeups[:] = [wakeup for wakeup in wakeups if not wakeup.message.is_stale]
        del self._wakeups[run]
        self._leave_batch(run)

    def _leave_batch(self, run: str) -> None:
        self._current_batch.discard(run)
        if not self._current_batch:
            self._batch_scope.cancel()

    async def _activate(self, run: str, wakeups: list[DeliveredRecord]) -> None:
        initial_wakeups = list(wakeups)
        delay_ms = LOCKED_RUN_DELAY_MS
        for pause_s in (*LOCK_RETRY_DELAYS_S, None):
            activation = self._activations[run] = WorkflowActivation(
                self._workflow, run, wakeups, self._worker
            )
            try:
                handled_wakeups = await activation.run()
            except AccessRefused as error:
                if not error.reply_text.endswith(IN_EXCLUSIVE_USE):
                    raise
            except NotFound as error:
                if activation.reader.is_loaded:
                    await self._declare_listing_exchanges()  # somebody may have deleted one
                if is_transient(error) or activation.reader.is_loaded:
                    raise
                await self._drop_deleted_run(run, wakeups, initial_wakeups)
                return
            else:
                await self._settle_wakeups(
                    wakeups,
                    handled_wakeups,
                    partial(_repeat_delay_ms, activation),
                    activation.ack_wakeup,
                )
                if not handled_wakeups:
                    await self._yield_to_other_runs(wakeups)
                return
            finally:
                del self._activations[run]
                activation.release()
            if pause_s is None:
                break
            if self._has_backlog():
                if not all(wakeup.was_delayed for wakeup in initial_wakeups):
                    delay_ms = RELEASE_DELAY_MS
                break
            await trio.sleep(pause_s)
        await self._settle_wakeups(wakeups, initial_wakeups, lambda _: delay_ms)

    async def _drop_deleted_run(
        self, run: str, wakeups: list[DeliveredRecord], handled_wakeups: list[DeliveredRecord]
    ) -> None:
        """Drop the wake-ups of a deleted run, and send `UnknownRun` to waiting callers."""
        writer = RunWriter(self._workflow.app, self._transport, run)
        for record, _ in handled_wakeups:
            await writer.reply(record, UnknownRun.named(run))
        await self._settle_wakeups(wakeups, handled_wakeups, lambda _: None)

    async def _yield_to_other_runs(self, wakeups: list[DeliveredRecord]) -> None:
        """Move wake-ups to the end of their queue if other runs may be waiting there."""
        if self._has_backlog() and not self._stop.is_set():
            await self._settle_wakeups(wakeups, list(wakeups), lambda _: 0)

    async def _postpone_wakeups(self, wakeups: list[DeliveredRecord]) -> None:
        await self._settle_wakeups(wakeups, list(wakeups), lambda _: LOCKED_RUN_DELAY_MS)

    async def _settle_wakeups(
        self,
        wakeups: list[DeliveredRecord],
        chosen: list[DeliveredRecord],
        delay_ms: Callable[[Record], int | None],
        ack: _Ack = DeliveredRecord.ack,
    ) -> None:
        """Acknowledge the `chosen` wake-up messages.

        If `delay_ms` returns a delay for a wake-up, republish the wake-up with that delay first.
        """
        for wakeup in chosen:
            if wakeup in wakeups:
                after_ms = delay_ms(wakeup.record)
                if after_ms is None:
                    await ack(wakeup)
                else:
                    await self._postpone(wakeup, after_ms, ack)
                wakeups.remove(wakeup)

    async def _postpone(
        self, wakeup: DeliveredRecord, after_ms: int, ack: _Ack = DeliveredRecord.ack
    ) -> None:
        while not wakeup.message.is_stale and not self._stop.is_set():
            try:
                await publish_confirmed(
                    self._transport,
                    messages.wakeup_message(wakeup.record, wakeup.record.run, after_ms),
                )
            except ClientError as error:
                log.warning("could not postpone the workflow run %s: %s", wakeup.record.run, error)
                await trio.sleep(RETRY_DELAY_S)
            else:
                await ack(wakeup)
                return


def _repeat_delay_ms(activation: WorkflowActivation, wakeup: Record) -> int | None:
    """Return the delay after which a handled wake-up must come again, or None."""
    # While the wake-up of its start is delayed, a run holds up the later runs of its key.
    if isinstance(wakeup, Start) and wakeup.ordered_group:
        delay_ms = activation.key_check_delay_ms
        if delay_ms is not None:
            wakeup.has_begun = True
            return delay_ms
    return _missing_record_delay_ms(activation.reader.history, wakeup)


def _missing_record_delay_ms(history: History, wakeup: Record) -> int | None:
    """Return the delay before checking again for a wake-up's missing history record.

    Return None if the record has arrived, or if all retries are used up.
    """
    # Retry a query only briefly, because its record may be missing only because another worker
    # answered and deleted it.
    waits = MISSING_RECORD_DELAYS_MS[:3] if isinstance(wakeup, Query) else MISSING_RECORD_DELAYS_MS
    if not wakeup.id or history.has_arrived(wakeup) or not 0 <= wakeup.tries < len(waits):
        return None
    wakeup.tries += 1
    return waits[wakeup.tries - 1]
