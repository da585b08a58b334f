"""Acts on the wake-ups of some runs in a worker's place, and removes those that nobody needs.

A wake-up is removed last, so the next leader repeats whatever a crash has interrupted. It is read
before the catalog and the history, so a run that they don't show can't be a newer one.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

import trio

from leveret.actors import paced
from leveret.amqp import Properties
from leveret.broker.queues.actions.operator_actions import DiscardMessages
from leveret.broker.queues.actions.peek import PeekedMessage, PeekSequences
from leveret.broker.queues.messages import GetCounts
from leveret.broker.stream_keys import DELETE_HEADER
from leveret.catalog.model import Queue
from leveret.jobs.context import JobContext
from leveret.jobs.publishing import publish_messages
from leveret.jobs.revocations.requests import close_revocations
from leveret.jobs.revocations.store import read_newest
from leveret.node.operations.catalog_access import read_catalog
from leveret.node.operations.errors import OperationError
from leveret.node.operations.leaders import ask_queue_actor, call_queue_leader, run_as_leader
from leveret.task_protocol import results, states
from leveret.task_protocol.failures import FAILED_KEEP_MS
from leveret.task_protocol.histories import names, retention, run_states
from leveret.task_protocol.histories.records import Expiry, Leftover, Record, Start, Wakeup, Watch
from leveret.task_protocol.names import RESULT_STREAM

from .expiry import expire_run, find_obsolete_wakeups
from .history import HistoryMessage, is_run
from .listed_state import listed_run_state
from .wakeups import WARNING_MS, Wakeups

STEP_MESSAGES: Final = 250
CONCURRENT_RUNS_MAX: Final = 16


class _Wakeup(NamedTuple):
    record: Record
    message: PeekedMessage


class Leftovers:
    """One clean-up in a wake-up queue that this node leads.

    expiring: gets the failed runs that will soon be deleted.
    """

    def __init__(
        self, context: JobContext, queue: Queue, index: Wakeups, expiring: set[str]
    ) -> None:
        self._context = context
        self._queue = queue
        self._index = index
        self._expiring = expiring
        self._obsolete: list[_Wakeup] = []
        self._deleted: set[str] = set()
        self._unfinished: list[str] = []
        self._limit = trio.Semaphore(CONCURRENT_RUNS_MAX)

    async def clean_up(self, runs: Collection[str], sequences: list[int]) -> list[str]:
        """Handle those of these messages that belong to `runs`. Return the runs to check again.

        Raises:
            OperationError, LeaderBusy: all of them must be checked again.
        """
        by_run = await self._peek(set(runs), sequences)
        if not by_run:
            return []
        model = await read_catalog(self._context)
        async with trio.open_nursery() as nursery:
            async for run, wakeups in paced(by_run.items()):
                if (history := model.queue(self._queue.vhost, run)) is None:
                    self._deleted.add(run)
                    self._obsolete += wakeups
                elif is_run(self._context, history):
                    nursery.start_soon(self._check_run, history, wakeups)
        for part in _in_steps(self._obsolete):
            await self._remove(part)
        is_live = self._index.state.is_live
        left = [record.run for record, message in self._obsolete if is_live(message.sequence)]
        return self._unfinished + left

    async def _peek(self, runs: set[str], sequences: list[int]) -> dict[str, list[_Wakeup]]:
        by_run = defaultdict(list)
        for part in _in_steps(sorted(set(sequences))):
            peek = PeekSequences(part, body_bytes=0)
            messages = await run_as_leader(self._context, self._queue.uid, peek)
            async for message in paced(messages):
                record = HistoryMessage(0, message.header, b"").to_record()
                if record.run in runs:
                    by_run[record.run].append(_Wakeup(record, message))
        return by_run

    async def _check_run(self, history: Queue, wakeups: list[_Wakeup]) -> None:
        state = listed_run_state(self._context.catalog.model, history)
        has_succeeded = state == run_states.SUCCESS
        is_awaited = any(isinstance(record, Start | Watch) for record, _ in wakeups)
        now_ms = self._context.services.now_ms()
        due: list[_Wakeup] = []
        doubtful: list[_Wakeup] = []
        for wakeup in wakeups:
            record, message = wakeup
            if isinstance(record, Expiry) and not self._index.due_in_ms(message.sequence):
                wait_ms = _earliest_deletion_ms(record, has_succeeded=has_succeeded) - now_ms
                if wait_ms > 0:
                    self._index.check_after(message.sequence, wait_ms)
                elif is_awaited or message.place != "ready":  # only a worker can send the result
                    self._unfinished.append(history.name)
                else:
                    due.append(wakeup)
            elif (has_succeeded and retention.is_distant_timer(record, now_ms)) or (
                state in run_states.ENDED_STATES and _only_holds_key(record)
            ):
                self._obsolete.append(wakeup)
            elif message.place == "delayed" and (not has_succeeded or _record_id(record)):
                doubtful.append(wakeup)
        try:
            async with self._limit:
                await self._find_obsolete(history, doubtful)
                await self._expire(history, due)
        except OperationError:
            self._unfinished.append(history.name)

    async def _find_obsolete(self, history: Queue, wakeups: list[_Wakeup]) -> None:
        self._expiring.discard(history.name)
        for part in _in_steps(wakeups):
            headers = [message.header for _, message in part]
            answers = await call_queue_leader(
                self._context, history, find_obsolete_wakeups, headers=headers
            )
            for wakeup, is_obsolete in zip(part, answers, strict=True):
                is_near = self._index.due_in_ms(wakeup.message.sequence) <= WARNING_MS
                if is_obsolete:
                    self._obsolete.append(wakeup)
                elif is_near and retention.is_second_expiry(wakeup.record):
                    self._expiring.add(history.name)

    async def _expire(self, history: Queue, expiries: list[_Wakeup]) -> None:
        for expiry in expiries:
            header = expiry.message.header
            if await call_queue_leader(self._context, history, expire_run, header=header):
                self._obsolete.append(expiry)
            else:
                self._unfinished.append(history.name)

    async def _remove(self, wakeups: Sequence[_Wakeup]) -> None:
        waiting = [wakeup for wakeup in wakeups if wakeup.message.place in {"ready", "delayed"}]
        requests = [one for one, _ in waiting if one.reply_to and not _only_holds_key(one)]
        kept = await self._answer(requests)
        kept |= await self._close([item for item, _ in waiting if isinstance(item, Leftover)])
        await self._delete_progress([record for record, _ in waiting])
        if sequences := [message.sequence for record, message in waiting if record not in kept]:
            discard = DiscardMessages(sequences, "retention")
            await run_as_leader(self._context, self._queue.uid, discard)

    async def _delete_progress(self, obsolete: list[Record]) -> None:
        context = self._context
        vhost = self._queue.vhost
        keys = {
            names.progress_key(record.start_id)
            for record in obsolete
            if isinstance(record, Wakeup)
            and record.start_id
            and (isinstance(record, Leftover) or record.run in self._deleted)
        }
        newest = await read_newest(context, vhost, RESULT_STREAM, keys)
        stored = {key for key, one in newest.items() if DELETE_HEADER not in (one.headers or {})}
        tombstones = []
        # A tombstone also takes the run's entries with it, even those that are still on their way.
        for key in sorted(stored.union(filter(None, map(_record_id, obsolete)))):
            headers = {**results.result_headers(key, None), DELETE_HEADER: True}
            tombstone = Properties(correlation_id=key, delivery_mode=2, headers=headers)
            tombstones.append((tombstone, b""))
        if tombstones and context.catalog.model.queue(vhost, RESULT_STREAM) is not None:
            await publish_messages(context, vhost, tombstones, RESULT_STREAM)

    async def _close(self, revoked: list[Leftover]) -> set[Record]:
        """Close the revocations of steps. Return those whose tasks are still in a queue."""
        keys = {record.revoked_key: "" for record in revoked if record.revoked_key}
        still_open = set(await close_revocations(self._context, self._queue.vhost, keys))
        return {record for record in revoked if record.revoked_key in still_open}

    async def _answer(self, requests: list[Record]) -> set[Record]:
        """Tell callers that their run is gone. Return the requests that are left to a worker.

        A worker knows the app's serializer, and its permissions limit where it can reply to.
        """
        context = self._context
        vhost = self._queue.vhost
        ours = [request for request in requests if request.reply_to == RESULT_STREAM]
        if not ours or (await ask_queue_actor(context, self._queue, GetCounts())).consumers:
            return set(requests)
        answered = await read_newest(context, vhost, RESULT_STREAM, [item.id for item in ours])
        replies = [_unknown_run_reply(request) for request in ours if request.id not in answered]
        if replies and context.catalog.model.queue(vhost, RESULT_STREAM) is not None:
            await publish_messages(context, vhost, replies, RESULT_STREAM)
        return set(requests) - set(ours)


def _only_holds_key(wakeup: Record) -> bool:
    """Return whether a wake-up does nothing but hold up the next run of an `ordered_by` key."""
    return isinstance(wakeup, Start) and wakeup.has_begun


def _record_id(wakeup: Record) -> str:
    return wakeup.record_id if isinstance(wakeup, Leftover) else ""


def _earliest_deletion_ms(expiry: Expiry, *, has_succeeded: bool) -> int:
    """Return until when a due expiry is left to the workers, who know the workflow's options.

    One without a `rule` doesn't say whether `keep` is set, and has no delay if it means forever.
    """
    if expiry.rule or (has_succeeded and expiry.due_ms > expiry.at_ms):
        return 0
    return expiry.at_ms + FAILED_KEEP_MS


def _unknown_run_reply(request: Record) -> tuple[Properties, bytes]:
    error = {
        "exc_type": "UnknownRun",
        "exc_message": [names.describe_missing_run(request.run)],
        "exc_module": "leveret.tasks.workflows.errors",
    }
    properties = results.state_properties(
        request.id, states.FAILURE, "application/json", "utf-8", {results.NOT_A_TASK_HEADER: True}
    )
    meta = results.TaskMeta(request.id, states.FAILURE, error)
    return properties, json.dumps(meta.to_wire()).encode()


def _in_steps[T](items: Sequence[T]) -> Iterator[Sequence[T]]:
    return (items[start : start + STEP_MESSAGES] for start in range(0, len(items), STEP_MESSAGES))
