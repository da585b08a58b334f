"""Publishes a finished task's result and follow-ups: callbacks, the next step, or a retry.

The broker confirms all of them before the task's own message is acknowledged.
"""

from __future__ import annotations

import logging
from contextlib import nullcontext, suppress
from functools import partial
from traceback import format_exc
from typing import TYPE_CHECKING, Any, Final

from leveret.client import (
    AccessRefused,
    ClientError,
    MessageTooLarge,
    OwnershipLost,
    PublishRefused,
)
from leveret.client.errors import is_permanent
from leveret.client.tracing import extracted
from leveret.common.backoff import Backoff
from leveret.task_protocol.histories.records import is_history_queue
from leveret.task_protocol.ids import new_id
from leveret.task_protocol.lifetimes import DUE_HEADER, NO_END_HEADER, keep_header
from leveret.task_protocol.names import RESULT_STREAM
from leveret.task_protocol.results import CALL_NUMBER_HEADER, REUSABLE_HEADER, TaskMeta
from leveret.tasks import states
from leveret.tasks.calls.chord_queue import (
    TASK_ID_HEADER,
    ChordQueue,
    CompleteHeader,
    make_part,
)
from leveret.tasks.calls.message_builder import sent_events
from leveret.tasks.canvas import (
    chord_memberships,
    errbacks_of,
    final_tasks,
    group,
    leaf_tasks,
)
from leveret.tasks.endpoint.batch import OutgoingBatch, OutgoingMessage, is_call, refresh_delays
from leveret.tasks.endpoint.operations import OperationChannel
from leveret.tasks.endpoint.result_cache import decoded_result, describe_run, state_message
from leveret.tasks.endpoint.unique_keys import KEY_HEADER
from leveret.tasks.exceptions import ChordError, Retry, WorkerLostError
from leveret.tasks.execution.runner import (
    REPLACED,
    TaskResult,
    call_async_errback,
    exception_to_dict,
    unstorable_result_error,
)
from leveret.tasks.execution.step_errors import is_step, step_error_to_dict
from leveret.tasks.protocol import message, serialization
from leveret.tasks.protocol.stored_errors import TASK_STATE_SIZE, with_smaller_state
from leveret.tasks.runtime import tenants
from leveret.tasks.runtime.runnable import RunnableTask
from leveret.tasks.signature import Signature, signature
from leveret.tasks.support.public_data import printable
from leveret.tasks.workflows.messages import convert_result_for_destination
from leveret.tasks.workflows.progress import step_reports

from . import follow_ups
from .attempt import Attempt, ReceivedCall, revoked_result, task_label
from .brief_results import cut_results
from .delays import limit_blocking_delay
from .duplicates import DELIVERY_HEADER, RETRIED_ATTEMPT_HEADER, attempt_number
from .events import REASON_EXPIRED
from .held_messages import HeldMessages, RequeueMessage
from .ownership import TaskOwnership
from .pools import thread_pool
from .retries import retry_in_place

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence
    from datetime import datetime

    from leveret.client import Channel, Properties
    from leveret.tasks.app import App
    from leveret.tasks.endpoint.async_transport import AsyncTransport
    from leveret.tasks.protocol.message import Request
    from leveret.tasks.task import Task

    from .attempt import Ending
    from .direct_reply import DirectReplySender
    from .task_context import AttemptContext

RETRY_DELAY_S: Final = 0.1
RETRY_DELAY_MAX_S: Final = 30.0
"""The upper limit of the delay before a refused publish is retried."""
REPLY_RETRY_TIMEOUT_S: Final = 60.0
"""The timeout for publishing a result to a caller's own queue. Retries end after it, because that
queue may have been lost with its node."""

STORED_FRAMES_MAX: Final = 3
"""The worker's own outer frames mean nothing to a caller. The log has them all."""
CERTAIN_RESULT_BYTES: Final = 1024
"""No broker is expected to refuse a result of this size."""

_SERIALIZATION_ERRORS: Final = (TypeError, ValueError, RecursionError, OverflowError)
_PLACEHOLDER_TASK: Final = RunnableTask[..., Any, Any]()
"""Stands in for a task that is not registered here."""

log = logging.getLogger("leveret.tasks.worker")


class TaskFinalizer:
    """Publishes the states, results and follow-up messages of tasks."""

    def __init__(
        self,
        app: App,
        transport: AsyncTransport,
        held_messages: HeldMessages,
        direct_replies: DirectReplySender,
        ownership: TaskOwnership,
        *,
        task_channel: Channel,
        is_revoked: Callable[[Request], Awaitable[bool]],
    ) -> None:
        self._app = app
        self._transport = transport
        self._task_channel = task_channel
        self._is_revoked = is_revoked
        self._held_messages = held_messages
        self._ownership = ownership
        self._direct_replies = direct_replies

    def state_messages(
        self,
        call: ReceivedCall,
        state: str,
        meta: object,
        *,
        is_explicit: bool,
    ) -> list[OutgoingMessage]:
        """Return the messages that store a state of a running task.

        Raises:
            TypeError, ValueError: `meta` can't be serialized.
        """
        request = call.request
        task = call.task
        batch = OutgoingBatch()
        self._add_result(batch, request, task, state, meta, is_explicit=is_explicit)
        return batch.messages + step_reports(self._app, request, state, meta)

    async def send_states(self, call: ReceivedCall, messages: list[OutgoingMessage]) -> None:
        """Publish intermediate states. Other failures are only logged, so that the task continues.

        Raises:
            OwnershipLost: another worker has taken over.
        """
        request = call.request
        batch = OutgoingBatch()
        batch.messages += messages
        try:
            await self._transport.send(batch, owner=self._ownership.claim_for(call))
        except OwnershipLost:
            raise
        except Exception as error:  # noqa: BLE001 - the task's result is still reported
            log.warning("could not report a state of task %s: %s", request.id, error)

    def reply_from_thread(
        self,
        call: Attempt,
        task_result: TaskResult,
    ) -> None:
        """Send a direct reply for a successful task that has no follow-ups.

        This runs in the task's thread, which saves a trip through the event loop.
        """
        request = call.request
        task = call.task
        # A task with a `unique_key` must release the key before its caller sees the result.
        if (
            is_plain_success(request, task_result)
            and KEY_HEADER not in request.headers
            and not self._ownership.is_in_doubt(call)
        ):
            batch = OutgoingBatch()
            details = task_result.state, task_result.value
            try:
                self._add_result(
                    batch,
                    request,
                    task,
                    *details,
                    ends_attempt=True,
                    delivery_id=call.delivery_id,
                    runtime_s=task_result.runtime_s,
                )
            except Exception:  # noqa: BLE001 - `finalize` meets the same error, and fails the call
                return
            for result in batch.messages:
                self._direct_replies.send_from_thread(request, result, call.claim)

    async def report_unreadable(self, properties: Properties, error: Exception) -> None:
        """Report a failure to the sender of an unreadable message, if the sender is known."""
        headers: dict[str, Any] = dict(properties.headers or {})
        if properties.reply_to and headers.get("id"):
            request = message.Request(task=str(headers.get("task")), id=str(headers["id"]))
            request.reply_to = properties.reply_to
            request.correlation_id = request.id
            batch = OutgoingBatch()
            self._add_result(batch, request, None, states.FAILURE, exception_to_dict(error))
            await self._transport.send(batch)

    async def finalize(
        self,
        call: ReceivedCall,
        result: TaskResult,
        *,
        is_rejected: bool = False,
        ending: Ending | None = None,
        on_success: Callable[[Request, Any, TaskResult], None] | None = None,
    ) -> TaskResult | None:
        """Publish a task's result and follow-ups.

        If that can never work, for example because a value can't be serialized, return the failure
        that the caller must report instead. A call that has failed or is revoked keeps that end.

        is_rejected: the message will be rejected. If it is replayed from a dead-letter queue, the
            task must run again.
        ending: says so if the call's own message serves as the retry, and is settled here.
        on_success: called once nothing can turn a success into a failure any more.

        Raises:
            ClientError: the broker didn't accept the messages.
            RequeueMessage: the worker began to shut down first.
        """
        request = call.request
        task = call.task
        attempt = call if isinstance(call, Attempt) else None
        if (
            task is not None
            and not (attempt and attempt.claim.result)
            and is_plain_success(request, result)
            and (
                self._app._results.destination(request.reply_to) is None
                or task.is_ignored(self._app.conf, request, result.state)
            )
        ):
            if on_success is not None:
                on_success(request, task, result)
            return None
        # Follow-up tasks belong to the caller's trace.
        with extracted(request.headers) if request.headers else nullcontext():
            children = list(request.children)
            try:
                await self._publish_result(
                    call,
                    result,
                    is_rejected=is_rejected,
                    ending=ending,
                    on_success=on_success,
                )
            except Exception as error:
                if _may_pass(error, result):
                    raise
                request.children = children
                if result.state not in states.PROPAGATE_STATES:
                    text = format_exc(limit=-STORED_FRAMES_MAX)
                    return TaskResult(states.FAILURE, error, text, result.runtime_s)
                _log_lost_follow_ups(request, error)
                request.callbacks = request.errbacks = request.chain = request.chord = None
                await self._publish_result(call, result, is_rejected=is_rejected)
            return None

    async def _publish_result(
        self,
        call: ReceivedCall,
        task_result: TaskResult,
        *,
        is_rejected: bool,
        ending: Ending | None = None,
        on_success: Callable[[Request, Any, TaskResult], None] | None = None,
    ) -> None:
        # Send the result last, because a stored result means that the task needn't run again.
        request = call.request
        task = call.task
        attempt = call if isinstance(call, Attempt) else None
        result = OutgoingBatch()
        add_final_state = partial(
            self._add_result,
            result,
            request,
            task,
            ends_attempt=not is_rejected,
            delivery_id=call.delivery_id,
            runtime_s=task_result.runtime_s,
            eta=_next_eta(task_result),
        )
        batch = None
        replied = attempt.claim.result if attempt and task_result.state == states.SUCCESS else None
        if task_result.state != states.SUCCESS or (replied is None and request.has_follow_ups):
            batch = call.context and await call.context.take_prepared(task_result)
            batch = batch or await self.prepare_follow_ups(call, task_result)
        if task_result.state == states.SUCCESS:
            if replied is not None:
                result.messages.append(replied)
            else:
                try:
                    add_final_state(task_result.state, task_result.value)
                except _SERIALIZATION_ERRORS as error:
                    raise unstorable_result_error(error, request.reply_to) from error.__cause__
        elif task_result.is_snooze:
            await self._ownership.confirm(call)  # another worker may have a second copy
            add_final_state(states.SNOOZED, None)
        elif task_result.state == states.RETRY:
            await self._ownership.confirm(call)  # another worker may have a second copy
            # No caller raises this exception, and a task may retry often, so store no attributes.
            cause = exception_to_dict(task_result.value, with_state=False)
            details = task_result.state, cause, task_result.traceback
            if (
                attempt
                and ending
                and batch
                and await retry_in_place(
                    self._task_channel, attempt, task_result.value, batch.messages
                )
            ):
                ending.is_retried_in_place = True
                batch.queues = []
                batch.messages = sent_events(self._app, batch.messages)
                add_final_state(*details, ends_attempt=False, is_retried_in_place=True)
            else:
                add_final_state(*details)
        elif task_result.state == states.IGNORED and call.reported_failure is not None:
            add_final_state(*call.reported_failure, is_explicit=True)
        elif task_result.state in states.PROPAGATE_STATES:
            add_final_state(*_failure_details(request, task_result))
            if request.errbacks and result.messages and not (batch and batch.messages):
                self._direct_replies.journal_result(
                    request, result.messages[0]
                )  # the errbacks have run here
        if (
            not result.messages
            and task_result.state in states.EXCEPTION_STATES
            and not task_result.is_snooze
        ):
            await self._direct_replies.trace_result(request, task_result)
        if batch and (batch.messages or batch.queues):
            has_failed = task_result.state in states.PROPAGATE_STATES
            await self._send_follow_ups(call, batch, has_failed=has_failed)
        # If possible, the log and the monitors learn of a success before its caller.
        may_be_too_large = result.messages and len(result.messages[0].body) > CERTAIN_RESULT_BYTES
        if on_success is not None and not may_be_too_large:
            on_success(request, task, task_result)
        if (
            request.direct_reply_to is not None
            and result.messages
            and task_result.state != states.RETRY
            and not (attempt and attempt.claim.has_replied)  # then the pool has delayed it
            and not self._ownership.is_in_doubt(call)
        ):
            await self._direct_replies.reply_and_await_store_time(request, result.messages[0])
        try:
            await self._send_with_retry(call, result)
        except MessageTooLarge as error:
            if not is_plain_success(request, task_result):
                request.errbacks = None  # a call never gets both kinds of follow-ups
            request.chain = request.chord = None  # they have gone on, so they can't fail with it
            if task_result.state == states.SUCCESS:
                raise unstorable_result_error(error, request.reply_to) from error.__cause__
            result.messages.clear()
            add_final_state(states.FAILURE, exception_to_dict(error))
            await self._send_with_retry(call, result)
        if on_success is not None and may_be_too_large:
            on_success(request, task, task_result)

    async def prepare_follow_ups(self, call: ReceivedCall, result: TaskResult) -> OutgoingBatch:
        """Call a task's errbacks, settle its part of a chord, and return what remains to send."""
        request = call.request
        task = call.task
        batch = OutgoingBatch()
        if result.state == states.SUCCESS:
            if request.callbacks or request.chain or request.added_to_chord:
                batch = await self._build(follow_ups.build_successors, call, result)
            if request.chord is not None and not (request.chain or request.added_to_chord):
                await self._submit_chord_part(call, result)
        elif result.state in {states.RETRY, REPLACED}:
            if request.earlier_retries:
                # Send these before the last one, whose result makes workers skip this attempt.
                for retry in request.earlier_retries:
                    batch.messages += self._next_attempt(request, retry).messages
                for outgoing in batch.messages:
                    (outgoing.properties.headers or {})[message.BRANCH_HEADER] = new_id()
                await self._send_follow_ups(call, batch)
            batch = self._next_attempt(request, result.value)
        elif result.state in states.PROPAGATE_STATES:
            if result.is_failure:
                await self._ownership.confirm_failure(call)
            # Send this failure before the failures of the skipped tasks, because their callers look
            # up the cause. It is sent again at the end, to mark the task as finished.
            self._add_result(batch, request, task, *_failure_details(request, result))
            own_messages = list(batch.messages)
            await self._propagate_failure(batch, call, result)
            if batch.messages == own_messages:
                batch.messages.clear()  # there are no follow-ups
        return batch

    async def _build(
        self, function: Callable[..., OutgoingBatch], call: ReceivedCall, result: TaskResult
    ) -> OutgoingBatch:
        """Call a function of `follow_ups` in the task if it has paused for that, or else here."""
        request = call.request
        context = call.context
        if context is not None and context.has_paused:
            return await context.call(function)
        return request.run_in_saved_context(function, self._app, request, result)

    def _next_attempt(self, request: Request, predicate: Retry) -> OutgoingBatch:
        batch: OutgoingBatch = predicate.batch or request.run_in_saved_context(
            follow_ups.next_attempt_batch, self._app, request, predicate
        )
        refresh_delays(batch.messages)
        received = request.properties.get("application_headers") or {}
        for outgoing in batch.messages:
            limit_blocking_delay(headers := outgoing.properties.headers or {})
            if message.CALLED_AT_HEADER in received:
                headers[message.CALLED_AT_HEADER] = received[message.CALLED_AT_HEADER]
        return batch

    async def _send_follow_ups(
        self, call: ReceivedCall, batch: OutgoingBatch, *, has_failed: bool = False
    ) -> None:
        """Send follow-up messages, with their `task-sent` events."""
        request = call.request
        if request.delivery_info["redelivered"]:  # an earlier run may have sent them already
            _mark_as_resent(batch)
        batch.messages += sent_events(self._app, batch.messages)
        await self._send_with_retry(call, batch, call.context, has_failed=has_failed)

    async def _send_with_retry(
        self,
        call: ReceivedCall,
        batch: OutgoingBatch,
        context: AttemptContext | None = None,
        *,
        has_failed: bool = False,
    ) -> None:
        """Send a batch, and retry only the refused messages, with backoff.

        has_failed: a call that is unsendable can't fail the task any more, so it fails itself.

        Raises:
            ClientError: publishing failed for another reason.
            RequeueMessage: the worker began to shut down first.
        """
        delays = Backoff(RETRY_DELAY_S, RETRY_DELAY_MAX_S)
        waited_s = 0.0
        while True:
            unsent = batch.messages  # an error leaves only one chunk in the batch
            try:
                await self._transport.send(batch, owner=self._ownership.claim_for(call))
            except PublishRefused as error:
                destination = ", ".join(sorted({one.routing_key for one in batch.messages}))
                log.warning(
                    "could not send a task's result or follow-up tasks to the queue %s; trying "
                    "again. Reason: %s",
                    destination,
                    error,
                )
            except ClientError as error:
                culprit = batch.unsendable
                if has_failed and culprit is not None and is_call(culprit):
                    batch.messages = [outgoing for outgoing in unsent if outgoing is not culprit]
                    await self._fail_unsent_errback(batch, call, culprit, error)
                elif isinstance(error, MessageTooLarge) and (briefer := cut_results(unsent)):
                    batch.messages = briefer
                else:
                    raise
                _mark_as_resent(batch)
                continue
            else:
                return
            if context is not None:
                context.close()  # a full queue may need the task's slot to drain
            wait_s = delays.next()
            await self._held_messages.hold_for(wait_s)
            waited_s += wait_s
            if waited_s > REPLY_RETRY_TIMEOUT_S:
                batch.messages = [one for one in batch.messages if not _is_reply_queue_result(one)]

    async def _fail_unsent_errback(
        self, batch: OutgoingBatch, call: ReceivedCall, outgoing: OutgoingMessage, error: Exception
    ) -> None:
        """Add the failure of an errback, and of the tasks that wait for it, to `batch`."""
        request = call.request
        accept = frozenset({str(outgoing.properties.content_type)})
        errback = message.decode(outgoing.properties, outgoing.body, accept)
        log.error(
            "errback %s[%s] of task %s has failed, because it can't be sent: %s",
            errback.task,
            errback.id,
            request.id,
            error,
        )
        if request.reply_to == RESULT_STREAM:  # so the page of tasks shows it
            errback.reply_to = errback.reply_to or RESULT_STREAM
        failed = TaskResult(states.FAILURE, error)
        failures = OutgoingBatch()
        self._add_result(
            failures, errback, None, *_failure_details(errback, failed), is_explicit=True
        )
        await self._fail_successors(failures, call, errback, failed)
        batch.messages += failures.messages

    async def _submit_chord_part(self, call: ReceivedCall, result: TaskResult) -> None:
        """Submit a header task's value to its chord. If it is the last one, send the body."""
        request = call.request
        assert request.chord is not None
        value = result.value
        encoded = serialization.encode(value, self._app.conf.result_serializer)
        part = make_part(request, *encoded, type_headers=serialization.type_headers(value, encoded))
        fail_body = partial(self._fail_chord_body, OutgoingBatch(), call)
        body = request.chord
        await ChordQueue(self._transport, str(request.group)).submit(
            OperationChannel(self._transport.channel, self._ownership.claim_for(call)),
            part,
            body,
            partial(self._send_chord_body, call, result),
            lambda reason: fail_body(signature(body, app=self._app), ChordError(reason), []),
        )

    async def _send_chord_body(
        self, call: ReceivedCall, result: TaskResult, header: CompleteHeader
    ) -> None:
        request = call.request
        if (failed := header.failed_part) is not None:  # it has run on a Celery worker
            value = follow_ups.decode_part(self._app, failed)
            meta = TaskMeta(failed.headers[TASK_ID_HEADER], states.FAILURE, value)
            error = ChordError(
                f"Dependency {meta.task_id} raised {printable(decoded_result(meta))!r}"
            )
            body = signature(request.chord, app=self._app)
            await self._fail_chord_body(OutgoingBatch(), call, body, error, [])
            return
        batch = await self._build(partial(follow_ups.build_chord_body, header), call, result)
        await self._send_follow_ups(call, batch)

    async def _propagate_failure(
        self, batch: OutgoingBatch, call: ReceivedCall, result: TaskResult
    ) -> None:
        """Call a failed task's errbacks, and fail the rest of its chain and its chord."""
        request = call.request
        if result.is_failure:  # as in Celery, not for a revoked task
            await self._call_errbacks(batch, call, request.errbacks or (), result)
        try:
            await self._fail_successors(batch, call, request, result)
        except Exception as error:
            if _may_pass(error, result):
                raise
            _log_lost_follow_ups(request, error)  # the errbacks in `batch` can still be sent

    async def _fail_successors(
        self, batch: OutgoingBatch, call: ReceivedCall, failed: Request, result: TaskResult
    ) -> None:
        """Fail the rest of the chain and the chord of `failed`, the call or its errback."""
        called_errbacks: list[Any] = []
        for next_step in reversed(failed.chain or ()):
            await self._fail_skipped_tasks(
                batch, call, signature(next_step, app=self._app), result, called_errbacks
            )
        if failed.chord is not None:
            await self._fail_chord(batch, call, failed.chord, failed.group, result, called_errbacks)

    async def _fail_skipped_tasks(
        self,
        batch: OutgoingBatch,
        call: ReceivedCall,
        task: Signature,
        result: TaskResult,
        called_errbacks: list[Any],
    ) -> None:
        """Report the tasks in `task` as failed, and fail the chords that depend on them.

        request: the request that failed.
        called_errbacks: the errbacks that have already been called for this failure.
        """
        leaves = list(leaf_tasks(task))
        state_size = 4 * TASK_STATE_SIZE // max(len(leaves), 1)  # each of them stores a copy
        error = with_smaller_state(exception_to_dict(result.value), state_size)
        for leaf in leaves:
            if leaf.id is not None:
                dropped = message.Request(
                    task=leaf.task,
                    id=leaf.id,
                    correlation_id=leaf.id,
                    reply_to=leaf.options.get("reply_to"),
                    headers=dict(leaf.options.get("headers") or {}),
                )
                if CALL_NUMBER_HEADER in leaf.options:
                    dropped.headers[CALL_NUMBER_HEADER] = leaf.options[CALL_NUMBER_HEADER]
                stored = step_error_to_dict(result.value) if is_step(dropped) else error
                self._add_result(batch, dropped, None, result.state, stored, result.traceback)
        for body, group_id in chord_memberships(task):
            await self._fail_chord(batch, call, body, group_id, result, called_errbacks)

    async def _fail_chord(
        self,
        batch: OutgoingBatch,
        call: ReceivedCall,
        body: Mapping[str, Any],
        group_id: str | None,
        result: TaskResult,
        called_errbacks: list[Any],
    ) -> None:
        """Fail a chord because a header task failed or won't run."""
        request = call.request
        reason = result.value
        task = signature(body, app=self._app)
        # If the body is a group, its results have no link to the header, so give them the original
        # error.
        if not isinstance(reason, ChordError) and not isinstance(task, group):
            reason = ChordError(f"Dependency {request.id} raised {printable(result.value)!r}")
        report = partial(self._fail_chord_body, batch, call, task, reason, called_errbacks)
        queue = ChordQueue(self._transport, str(group_id))
        await self._transport.run_operation(lambda channel: queue.fail(channel, report))

    async def _fail_chord_body(
        self,
        batch: OutgoingBatch,
        call: ReceivedCall,
        body: Signature,
        reason: BaseException,
        called_errbacks: list[Any],
    ) -> None:
        """Report a chord's body as failed, and call its errbacks, unless it is revoked.

        Each errback is called only once, even if enclosing chords have it too.
        """
        request = call.request
        failed = TaskResult(states.FAILURE, reason)
        # Send the original failure first, because callers of the body look up the cause.
        await self._send_follow_ups(call, batch, has_failed=True)
        for one in final_tasks(body):
            errbacks = [errback for errback in errbacks_of(one) if errback not in called_errbacks]
            body_request = message.Request(task=one.task, id=one.id or "", root_id=request.root_id)
            if errbacks and await self._is_revoked_body(body_request):
                body_request.correlation_id = one.id
                body_request.reply_to = one.options.get("reply_to")
                details = _failure_details(body_request, revoked_result("revoked"))
                self._add_result(batch, body_request, None, *details)
                errbacks = []
            await self._call_errbacks(batch, call, errbacks, failed, body_request)
        called_errbacks.extend(errback for one in final_tasks(body) for errback in errbacks_of(one))
        await self._fail_skipped_tasks(batch, call, body, failed, called_errbacks)
        await self._send_follow_ups(call, batch, has_failed=True)

    async def _is_revoked_body(self, body: Request) -> bool:
        with suppress(RequeueMessage):  # without an answer, the failure counts
            return await self._is_revoked(body)
        return False

    async def _call_errbacks(
        self,
        batch: OutgoingBatch,
        call: ReceivedCall,
        errbacks: Sequence[Any],
        result: TaskResult,
        chord_body: Request | None = None,
    ) -> None:
        """Call errbacks: inline if they take the request and error, otherwise as tasks.

        chord_body: the request that has these errbacks, if they aren't the task's own.
        """
        request = call.request
        if errbacks or chord_body:  # the broker can't refuse a call, or the end of a chord
            await self._ownership.confirm(call)
        for errback in errbacks:
            sig = signature(errback, app=self._app)
            with follow_ups.logging_errback_error(sig, request):
                built = await self._call_errback(sig, call, result, chord_body)
                batch.queues += built.queues
                batch.messages += built.messages

    async def _call_errback(
        self, sig: Signature, call: ReceivedCall, result: TaskResult, chord_body: Request | None
    ) -> OutgoingBatch:
        request = call.request
        task = self._app.tasks.find(sig.task)
        context = call.context
        is_inline = task is not None and task.takes_failure(sig)
        tenant = tenants.is_used() and tenants.from_headers(request.headers)
        if task is not None and is_inline and task.is_async and not tenant:
            details = (chord_body or request, result.value, result.traceback, *sig.args)
            await call_async_errback(task, result.value, task._bind(*details, **sig.kwargs))
            return OutgoingBatch()
        function = partial(
            follow_ups.call_errback, dict(sig), (chord_body, result) if chord_body else None
        )
        if context is not None and context.has_paused:
            with suppress(WorkerLostError):  # like a killed task's errbacks, it then runs here
                return await self._build(function, call, result)
        run: Callable[[], OutgoingBatch] = partial(
            request.run_in_saved_context, function, self._app, request, result
        )
        # The thread that had the tenant has ended, for example at a time limit.
        if tenant and hasattr(self._app.Task, "get_tenant_databases"):
            run = tenants.selected(tenant, self._app.Task)(run)
        return await thread_pool.run_sync_in_thread(run) if is_inline or tenant else run()

    # Results

    def _add_result(
        self,
        batch: OutgoingBatch,
        request: Request,
        task: Task[..., Any, Any] | None,
        state: str,
        value: object,
        traceback: str | None = None,
        *,
        ends_attempt: bool = False,
        delivery_id: str = "",
        is_retried_in_place: bool = False,
        runtime_s: float | None = None,
        is_explicit: bool = False,
        eta: datetime | None = None,
    ) -> None:
        """Add a state message to `batch`, unless the result is ignored.

        ends_attempt: this state ends the attempt, so a redelivery of the attempt is skipped.
        is_explicit: the task set it with `update_state`, so it is stored despite `ignore_result`.
        eta: when the next attempt is due.
        """
        destination = self._app._results.destination(request.reply_to)
        if destination is None or (
            not is_explicit
            and (task or _PLACEHOLDER_TASK).is_ignored(self._app.conf, request, state)
        ):
            return
        meta = TaskMeta(request.id, state, value, traceback, request.children)
        if isinstance(number := request.headers.get(CALL_NUMBER_HEADER), int):
            meta.call_number = number
        if self._app.conf.result_extended:
            meta.extended = {
                "name": request.task,
                "args": request.args,
                "kwargs": request.kwargs,
                "worker": request.hostname,
                "retries": request.retries,
                "queue": request.delivery_info.get("queue"),
            }
            if self._app.conf.task_hide_arguments:
                # A task of Django's is found by its first argument, which is also its public name.
                first = request.args[0] if request.args else None
                is_name = isinstance(first, str) and first == request.shadow
                meta.extended |= {"args": [first] if is_name else None, "kwargs": None}
        run_headers = describe_run(request.task, request.hostname, runtime_s)
        addressing = destination, request.correlation_id, self._app.conf.result_serializer
        if destination == RESULT_STREAM:
            run_headers |= keep_header(self._app.conf.result_expires)
            if eta is not None:
                run_headers[DUE_HEADER] = eta.isoformat()
            if is_explicit and task and task.is_ignored(self._app.conf, request, states.SUCCESS):
                run_headers[NO_END_HEADER] = True
        if destination != request.reply_to and not _is_cancel(state, value):  # from Celery
            run_headers[REUSABLE_HEADER] = True
        is_branch = message.BRANCH_HEADER in request.headers
        if is_retried_in_place and not is_branch:
            run_headers[RETRIED_ATTEMPT_HEADER] = attempt_number(request)
        attempt = attempt_number(request) if ends_attempt and not is_branch else None
        if ends_attempt and delivery_id:
            run_headers[DELIVERY_HEADER] = delivery_id
        try:
            outgoing = state_message(
                meta, *addressing, finished_attempt=attempt, run_headers=run_headers
            )
        except _SERIALIZATION_ERRORS as error:
            if is_explicit or state == states.SUCCESS:
                raise
            # The details of this state can't be serialized, so report that error instead.
            meta.status = states.FAILURE
            meta.result = exception_to_dict(error)
            meta.extended = {}
            outgoing = state_message(
                meta, *addressing, finished_attempt=attempt, run_headers=run_headers
            )
        batch.messages += convert_result_for_destination(outgoing, request.id, meta.status)


def _may_pass(error: Exception, result: TaskResult) -> bool:
    """Return whether a call should run again after this error, instead of failing for good."""
    if isinstance(error, AccessRefused):
        return result.is_failure  # otherwise nobody might learn of the failure
    is_transient = isinstance(error, ClientError | RequeueMessage)
    return is_transient and not is_permanent(error)


def _log_lost_follow_ups(request: Request, error: Exception) -> None:
    log.error(
        "the worker could not prepare the follow-ups of task %s (callbacks, chain or chord), so "
        "they will not run",
        task_label(request),
        exc_info=error,
    )


def _next_eta(result: TaskResult) -> datetime | None:
    retry = result.value
    is_planned = isinstance(retry, Retry) and isinstance(retry.sig, message.Request)
    return retry.sig.eta if is_planned else None


def _is_cancel(state: str, value: Any) -> bool:
    """Return whether a state reports a cancel. An expiry has the same state."""
    reason = value.get("exc_message") if isinstance(value, dict) else None
    return state == states.REVOKED and reason not in ([REASON_EXPIRED], (REASON_EXPIRED,))


def _failure_details(request: Request, result: TaskResult) -> tuple[str, object, str | None]:
    to_dict = step_error_to_dict if is_step(request) else exception_to_dict
    return result.state, to_dict(result.value), result.traceback


def _mark_as_resent(batch: OutgoingBatch) -> None:
    for outgoing in batch.messages:
        headers = outgoing.properties.headers
        if headers is not None and "task" in headers:
            headers[message.RESENT_HEADER] = True


def is_plain_success(request: Request, result: TaskResult) -> bool:
    """Return whether a task has succeeded, and has no follow-ups."""
    return result.state == states.SUCCESS and not (
        request.callbacks or request.chain or request.chord or request.added_to_chord
    )


def _is_reply_queue_result(outgoing: OutgoingMessage) -> bool:
    """Return whether a message is a result that goes to a caller's own reply queue.

    Results for the result stream or a workflow history don't count.
    """
    destination = outgoing.routing_key
    is_kept = destination == RESULT_STREAM or is_history_queue(destination)
    return not is_kept and not is_call(outgoing)
