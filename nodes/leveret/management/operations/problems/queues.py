"""Problems of the queues that this node leads, including their failed calls."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Final

from leveret.actors import paced
from leveret.amqp.delivery import Record
from leveret.broker.announcements.audit import Origin
from leveret.broker.queues.leader.queue_leader import QueueLeader
from leveret.broker.queues.replicated.message_attributes import DELAY_HEADER
from leveret.broker.queues.replicated.state import QueueState
from leveret.broker.stream_arguments import is_stream
from leveret.catalog.model import Queue
from leveret.consensus.entries import payload_timestamp
from leveret.management.operations.context import NodeContext
from leveret.management.operations.failure_records import header_text
from leveret.management.operations.number_validation import is_whole_number
from leveret.management.operations.problem_state import OldestMessage, Problem
from leveret.management.operations.queues.counts import select_queues
from leveret.storage import StorageError
from leveret.task_protocol.failures import FAILED_QUEUE_PREFIX

AGE_MAX_MS: Final = 600_000
DROPS_SHOWN_MS: Final = 3_600_000
RECENT_MS: Final = 60_000
BACKLOG_MAX: Final = 1_000
"""A backlog up to this size is normal while consumers are busy."""
SKIPPED_MAX: Final = 1_000
"""How many delayed or delivered messages the search for the oldest ready one looks at."""
LIMIT_WARNING_SHARE: Final = 0.9
COUNTED_PER_SEARCH_MAX: Final = 20_000
TASK_NAMES_MAX: Final = 1_000


async def queue_problems(context: NodeContext) -> list[Problem]:
    """Return the problems, and update the ages and the counts of failures for the metrics."""
    directory, memory = context.directory, context.problems
    found: list[Problem] = []
    oldest: dict[int, OldestMessage] = {}
    counted_until = {}
    async for queue in paced(select_queues(context.catalog.model, None, None)):
        kind = directory.system_queues.get(queue.uid)
        if kind not in {None, "failed"} or (state := directory.queue_state(queue.uid)) is None:
            continue
        if directory.logs.is_leader_of(queue):
            found += _state_problems(context, queue, state)
            with suppress(StorageError):  # damaged data is a problem of its own
                if state.live_count and (head := _oldest_message(context, queue, state)):
                    oldest[queue.uid] = head
                    check = _failure_problems if kind else _backlog_problems
                    found += check(context, queue, state, head)
        if kind:
            counted_until[queue.uid] = await _count_failures(context, queue, state)
    memory.oldest, memory.counted_until = oldest, counted_until
    memory.last_arrivals = {uid: one for uid, one in memory.last_arrivals.items() if uid in oldest}
    return [*found, *_drop_problems(context)]


def _drop_problems(context: NodeContext) -> Iterator[Problem]:
    """Report the failed calls that were dropped. The audit trail keeps the report for longer."""
    directory, recent = context.directory, context.problems.recent_drops
    audit, now_ms = directory.audit, directory.now_ms()
    while directory.dropped_calls:
        uid, count = directory.dropped_calls.popitem()
        if (queue := context.catalog.model.queue_by_uid(uid)) is not None:
            key = vhost, name = queue.vhost, queue.name.removeprefix(FAILED_QUEUE_PREFIX)
            context.problems.dropped[key] += count
            recent[key] = recent.get(key, (0, 0))[0] + count, now_ms
            origin = Origin("", context.identity.name)
            entry = audit.new_entry(origin, "drop_failed_calls", vhost, f"queue={name}", count)
            audit.record("batches", entry)
    for (vhost, name), (count, last_ms) in list(recent.items()):
        if now_ms - last_ms > DROPS_SHOWN_MS:
            del recent[vhost, name]
            continue
        text = f'Queue "{name}" has dropped {count:,} of its failed calls at a limit.'
        remedy = "Only a back-up still has them. This entry disappears an hour after the last drop."
        yield Problem("failed_calls_dropped", name, text, remedy, vhost)


def _read(context: NodeContext, queue: Queue, sequence: int) -> tuple[Record, int] | None:
    """Return a message and its arrival time. In a transient queue, that is unknown, and so now."""
    state = context.directory.queue_state(queue.uid)
    if state is None or (location := state.locate(sequence)) is None:
        return None
    entry = context.directory.logs.log_for(queue).read(location.entry)
    arrived_ms = payload_timestamp(entry) if queue.shard else context.directory.now_ms()
    return Record(entry[location.offset : location.offset + location.size]), arrived_ms


def _oldest_message(context: NodeContext, queue: Queue, state: QueueState) -> OldestMessage | None:
    if is_stream(queue):
        return None
    sequences: Iterator[int] = (one for one, _ in islice(state.live_from(1), SKIPPED_MAX))
    if isinstance(leader := context.directory.running_leader(queue.uid), QueueLeader):
        messages = leader.messages
        if not messages.ready_count:
            return None
        ready = (s for s in sequences if not messages.is_delayed(s) and messages.is_ready(s))
        sequences = chain(ready, messages.ready.in_order())
    sequence, known = next(sequences, None), context.problems.oldest.get(queue.uid)
    if known is not None and known.sequence == sequence:
        return known
    if sequence is None or (stored := _read(context, queue, sequence)) is None:
        return None
    record, since_ms = stored
    if queue.shard and is_whole_number(delay := header_text(record.header, DELAY_HEADER)):
        since_ms += int(delay)
    return OldestMessage(sequence, since_ms, record.is_dead_letter)


def _state_problems(context: NodeContext, queue: Queue, state: QueueState) -> Iterator[Problem]:
    name, vhost = queue.name, queue.vhost
    if context.directory.quarantine_reason(queue.uid) is not None:
        text = f'Queue "{name}" keeps crashing, and is quarantined.'
        remedy = f"The log of {context.identity.name} has the error."
        yield Problem("queue_crashed", name, text, remedy, vhost, "critical")
    elif state.is_paused:
        remedy = "Resume it on its page, or with `leveret ctl resume_queue`."
        yield Problem("queue_paused", name, f'Queue "{name}" is paused.', remedy, vhost)


def _backlog_problems(
    context: NodeContext, queue: Queue, state: QueueState, head: OldestMessage
) -> Iterator[Problem]:
    now_ms, arrivals = context.directory.now_ms(), context.problems.last_arrivals
    age_ms = now_ms - head.ready_since_ms
    if head.is_dead_letter or state.is_paused or age_ms < 0:
        return
    if arrivals.setdefault(queue.uid, (state.next_sequence, 0))[0] != state.next_sequence:
        arrivals[queue.uid] = state.next_sequence, now_ms
    has_consumers = context.directory.has_consumers(queue.uid)
    counts, (_, growth, *_) = context.queue_history.rates(queue)
    if age_ms > AGE_MAX_MS:
        symptom = f"has a message that has waited for {age_ms // 60_000:,} minutes"
    elif not has_consumers and now_ms - arrivals[queue.uid][1] < RECENT_MS:
        symptom = "gets messages, but has no consumer"
    elif has_consumers and counts.ready > BACKLOG_MAX and growth > 1:
        symptom = f"grows by {growth:,.0f} messages per second"
    else:
        return
    remedy = "Start a consumer or a worker for it."
    if has_consumers:
        remedy = "See its page or `leveret ctl diagnose_queue` for why its consumers fall behind."
    text = f'Queue "{queue.name}" {symptom}. Messages waiting: {counts.ready:,}.'
    yield Problem("backlog", queue.name, text, remedy, queue.vhost, since_ms=head.ready_since_ms)


def _failure_problems(
    context: NodeContext, queue: Queue, state: QueueState, head: OldestMessage
) -> Iterator[Problem]:
    name, count = queue.name.removeprefix(FAILED_QUEUE_PREFIX), state.live_count
    text = f'Queue "{name}" has {count:,} failed message{"s" * (count > 1)}.'
    remedy = (
        "See the errors under Tasks, or with `leveret ctl list_failed_calls`. Fix the cause, and "
        "then run them again, or discard them."
    )
    yield Problem("failed_calls", name, text, remedy, queue.vhost, since_ms=head.ready_since_ms)
    features = context.directory.queue_features(queue)
    for what, used, limit in (
        ("number", count, features.max_length),
        ("size", state.size_bytes, features.max_length_bytes),
        ("age", context.directory.now_ms() - head.ready_since_ms, features.message_ttl_ms),
    ):
        if limit is not None and used >= LIMIT_WARNING_SHARE * limit:
            verb = "are near" if used < limit else "have reached"
            text = (
                f'The failed messages of queue "{name}" {verb} '
                f"the limit for their {what}. Beyond it, the oldest are dropped."
            )
            yield Problem("failed_calls_limit", name, text, remedy, queue.vhost, "critical")
            return


async def _count_failures(context: NodeContext, queue: Queue, state: QueueState) -> int:
    """Count the new failed calls by task, and return the last sequence number that is done."""
    memory, end = context.problems, state.next_sequence - 1
    is_from_before_start = context.has_run_before and memory.searched_s == float("-inf")
    if is_from_before_start or not context.directory.logs.is_leader_of(queue):
        return end
    after = max(memory.counted_until.get(queue.uid, 0), state.first_sequence - 1)
    end = min(end, after + COUNTED_PER_SEARCH_MAX)
    with suppress(StorageError):
        async for sequence in paced(range(after + 1, end + 1)):
            if (stored := _read(context, queue, sequence)) is not None:
                key = queue.vhost, header_text(stored[0].header, "task")[:200]
                has_room = key in memory.failures or len(memory.failures) < TASK_NAMES_MAX
                memory.failures[key if has_room and key[1].isprintable() else (key[0], "")] += 1
    return end
