"""Publishes a finished task's result and follow-ups: callbacks, the next step, or a retry.

The broker confirms all of them before the task's own message is acknowledged.
"""

from __future__ import annotations

import logging
from contextlib import nullcontext
from functools import partial
from traceback import format_exc
from typing import TYPE_CHECKING, Any, Final

from leveret.client import (
    AccessRefused,
    ClientError,
    MessageTooLarge,
    PreconditionFailed,
    PublishRefused,
)
from leveret.client.tracing import extracted
from leveret.client.type_tags import TYPES_HEADER
from leveret.task_protocol import clock
from leveret.task_protocol.histories.records import is_history_queue
from leveret.task_protocol.ids import new_id
from leveret.task_protocol.names import RESULT_STREAM
from leveret.task_protocol.results import TaskMeta
from leveret.tasks import states
from leveret.tasks.calls.chord_queue import (
    TASK_ID_HEADER,
    ChordQueue,
    CompleteHeader,
    Part,
    make_part,
)
from leveret.tasks.calls.message_builder import (
    add_sent_events,
    after_publish_notifier,
    apply_before_publish,
)
from leveret.tasks.calls.message_groups import keep_order, retry_headers
from leveret.tasks.calls.planner import ACCUMULATE_TASK, MULTI_PART_HEADER, freeze, plan_messages
from leveret.tasks.canvas import (
    chord_memberships,
    errbacks_of,
    final_tasks,
    first_result_tuples,
    group,
    leaf_tasks,
)
from leveret.tasks.endpoint.batch import OutgoingBatch, OutgoingMessage
from leveret.tasks.endpoint.operations import run_steps_async
from leveret.tasks.endpoint.result_cache import decoded_result, describe_run, state_message
from leveret.tasks.endpoint.unique_keys import KEY_HEADER
from leveret.tasks.exceptions import ChordError, Retry
from leveret.tasks.execution.runner import (
    REPLACED,
    TaskOutcome,
    call_async_task,
    exception_to_dict,
    unstorable_result_error,
)
from leveret.tasks.execution.step_errors import is_step, step_error_to_dict
from leveret.tasks.protocol import message, serialization
from leveret.tasks.runtime.runnable import RunnableTask
from leveret.tasks.signature import Signature, signature
from leveret.tasks.workflows.messages import convert_result_for_destination

from . import thread_pool
from .delays import limit_blocking_delay
from .duplicates import attempt_number
from .held_messages import HeldMessages, RequeueMessage

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from leveret.client import Properties
    from leveret.tasks.app import App
    from leveret.tasks.endpoint.async_transport import AsyncTransport
    from leveret.tasks.protocol.message import Request
    from leveret.tasks.task import Task

    from .direct_reply import DirectReplySender

RETRY_DELAY_S: Final = 0.1
RETRY_DELAY_MAX_S: Final = 30.0
"""The upper limit of the delay before a refused publish is retried."""
REPLY_RETRY_TIMEOUT_S: Final = 60.0
"""The timeout for publishing a result to a caller's own queue. Retries end after it, because that
queue may have been lost with its node."""

_PLACEHOLDER_TASK: Final = RunnableTask[..., Any, Any]()
"""Stands in for a task that is not registered here."""
_PERMANENT_ERRORS: Final = (PreconditionFailed, AccessRefused)
"""The errors that running the task again wouldn't fix, such as a message that is too large or a
queue with different arguments."""

log = logging.getLogger("leveret.tasks.worker")


class TaskFinalizer:
    """Publishes the states, results and follow-up messages of tasks."""

    def __init__(
        self,
        app: App,
        transport: AsyncTransport,
        held_messages: HeldMessages,
        direct_replies: DirectReplySender,
    ) -> None:
        self._app = app
        self._transport = transport
        self._held_messages = held_messages
        self._direct_replies = direct_replies

    def state_messages(
        self, request: Request, task: Task[..., Any, Any], state: str, meta: object
    ) -> list[OutgoingMessage]:
        """Return the messages that store an intermediate state.

        Raises:
            TypeError, ValueError: `meta` can't be serialized.
        """
        batch = OutgoingBatch()
        self._add_result(batch, request, task, state, meta, is_explicit=state != states.STARTED)
        return batch.messages

    async def send_states(self, messages: list[OutgoingMessage]) -> None:
        """Publish intermediate states. A failure is only logged, so that the task continues."""
        batch = OutgoingBatch()
        batch.messages += messages
        try:
            await self._transport.send(batch)
        except Exception as error:  # noqa: BLE001 - the task's result is still reported
            task_id = messages[0].properties.correlation_id
            log.warning("could not report a state of task %s: %s", task_id, error)

    def reply_from_thread(
        self, request: Request, task: Task[..., Any, Any], outcome: TaskOutcome
    ) -> None:
        """Send a direct reply for a successful task that has no follow-ups.

        This runs in the task's thread, which saves a trip through the event loop.
        """
        # A task with a `unique_key` must release the key before its caller sees the result.
        if is_plain_success(request, outcome) and KEY_HEADER not in request.headers:
            batch = OutgoingBatch()
            details = outcome.state, outcome.value
            self._add_result(
                batch, request, task, *details, ends_attempt=True, runtime_s=outcome.runtime_s
            )
            for result in batch.messages:
                self._direct_replies.send_from_thread(request, result)

    async def report_unreadable(self, properties: Properties, error: Exception) -> None:
        """Report a failure to the sender of an unreadable message, if the sender is known."""
        headers: dict[str, Any] = dict(properties.headers or {})
        if properties.reply_to and headers.get("id"):
            request = message.Request(task=str(headers.get("task")), id=str(headers["id"]))
            request.reply_to, request.correlation_id = properties.reply_to, request.id
            batch = OutgoingBatch()
            self._add_result(batch, request, None, states.FAILURE, exception_to_dict(error))
            await self._transport.send(batch)

    async def finalize(
        self,
        request: Request,
        task: Task[..., Any, Any] | None,
        outcome: TaskOutcome,
        *,
        is_rejected: bool = False,
    ) -> TaskOutcome:
        """Publish a task's result and follow-ups. Return the outcome that was reported.

        If the follow-ups can't be sent, for example because a value can't be serialized, the task
        is reported as failed instead.

        is_rejected: the message will be rejected. If it is replayed from a dead-letter queue, the
            task must run again.

        Raises:
            ClientError: the broker didn't accept the messages.
            RequeueMessage: the worker began to shut down first.
        """
        if task is not None and self._has_nothing_to_publish(request, task, outcome):
            return outcome
        # Follow-up tasks belong to the caller's trace.
        with extracted(request.headers) if request.headers else nullcontext():
            children = list(request.children)
            try:
                await self._publish_outcome(request, task, outcome, is_rejected=is_rejected)
            except Exception as error:
                is_transient = isinstance(error, ClientError | RequeueMessage)
                if outcome.is_failure or (
                    is_transient and not isinstance(error, _PERMANENT_ERRORS)
                ):
                    raise
                log.exception(
                    "could not send the follow-up tasks of task %s[%s]", request.task, request.id
                )
                request.children = children
                failed = TaskOutcome(states.FAILURE, error, format_exc(), outcome.runtime_s)
                await self._publish_outcome(request, task, failed, is_rejected=False)
                return failed
            return outcome

    def _has_nothing_to_publish(
        self, request: Request, task: Task[..., Any, Any], outcome: TaskOutcome
    ) -> bool:
        return (
            is_plain_success(request, outcome)
            and (
                self._app.result_destination(request.reply_to) is None
                or task.is_ignored(self._app.conf, request, outcome.state)
            )
            and not self._direct_replies.was_sent(request)
        )

    async def _publish_outcome(
        self,
        request: Request,
        task: Task[..., Any, Any] | None,
        outcome: TaskOutcome,
        *,
        is_rejected: bool,
    ) -> None:
        # Send the result last, because a stored result means that the task needn't run again.
        batch, result, sent_result = OutgoingBatch(), OutgoingBatch(), None
        add_final_state = partial(
            self._add_result,
            result,
            request,
            task,
            ends_attempt=not is_rejected,
            runtime_s=outcome.runtime_s,
        )
        inherited = {"root_id": request.root_id, "parent_id": request.id}
        if request.earlier_retries and outcome.state in {states.RETRY, REPLACED}:
            await self._send_earlier_retries(request, request.earlier_retries)
        if outcome.state == states.SUCCESS:
            if request.callbacks or request.chain:
                request.run_in_saved_context(
                    self._add_successors, batch, request, outcome.value, inherited
                )
            if request.added_to_chord:
                request.run_in_saved_context(
                    self._add_chord_parts, batch, request, outcome.value, inherited
                )
            elif request.chord is not None and not request.chain:
                await self._submit_chord_part(request, outcome.value)
            sent_result = self._direct_replies.pop_sent(request)
            if sent_result is None:
                add_final_state(outcome.state, outcome.value)
            else:
                result.messages.append(sent_result)
        elif outcome.state == states.RETRY:
            if outcome.value.sig is not None:  # otherwise the program has sent the next try itself
                batch.messages.append(
                    request.run_in_saved_context(self._retry_message, request, outcome.value)
                )
            add_final_state(outcome.state, exception_to_dict(outcome.value), outcome.traceback)
        elif outcome.state == states.IGNORED and request.failure is not None:
            add_final_state(*request.failure, is_explicit=True)
        elif outcome.state == REPLACED:
            request.run_in_saved_context(
                self._add_replacement, batch, request, outcome.value.sig, inherited
            )
        elif outcome.state in states.PROPAGATE_STATES:
            to_dict = step_error_to_dict if is_step(request) else exception_to_dict
            details = outcome.state, to_dict(outcome.value), outcome.traceback
            # Send this failure before the failures of the skipped tasks, because their callers look
            # up the cause. Send it again at the end, to mark the task as finished.
            self._add_result(batch, request, task, *details)
            own_message_count = len(batch.messages)
            await self._propagate_failure(batch, request, outcome)
            if len(batch.messages) == own_message_count:
                batch.messages.clear()  # there are no follow-ups
            add_final_state(*details)
            if request.errbacks and result.messages and not batch.messages:
                self._direct_replies.journal_result(
                    request, result.messages[0]
                )  # the errbacks have run here
        if not result.messages and outcome.state in states.EXCEPTION_STATES:
            await self._direct_replies.trace_outcome(request, outcome)
        if batch.messages or batch.queues:
            await self._send_follow_ups(request, batch)
        if (
            request.direct_reply_to is not None
            and result.messages
            and outcome.state != states.RETRY
        ):
            is_sent = sent_result is not None
            await self._direct_replies.reply_and_await_store_time(
                request, result.messages[0], is_sent=is_sent
            )
        try:
            await self._send_with_retry(result)
        except MessageTooLarge as error:
            result.messages.clear()
            reply_to = request.reply_to if outcome.state == states.SUCCESS else None
            add_final_state(
                states.FAILURE, exception_to_dict(unstorable_result_error(error, reply_to))
            )
            await self._send_with_retry(result)

    async def _send_earlier_retries(self, request: Request, retries: list[Retry]) -> None:
        """Send these before the last one, whose result makes workers skip this attempt."""
        batch = OutgoingBatch()
        for retry in retries:
            assert isinstance(retry.sig, message.Request)
            retry.sig.headers = {**retry.sig.headers, message.BRANCH_HEADER: new_id()}
            batch.messages.append(request.run_in_saved_context(self._retry_message, request, retry))
        await self._send_follow_ups(request, batch)

    async def _send_follow_ups(self, request: Request, batch: OutgoingBatch) -> None:
        """Send follow-up messages, with their `task-sent` events and publish signals."""
        if request.delivery_info["redelivered"]:  # an earlier run may have sent them already
            for outgoing in batch.messages:
                headers = outgoing.properties.headers
                if headers is not None and "task" in headers:
                    headers[message.RESENT_HEADER] = True
        add_sent_events(self._app, batch)
        notify_published = after_publish_notifier(batch)
        await self._send_with_retry(batch)
        notify_published()

    async def _send_with_retry(self, batch: OutgoingBatch) -> None:
        """Send a batch, and retry only the refused messages, with backoff.

        Raises:
            ClientError: publishing failed for another reason.
            RequeueMessage: the worker began to shut down first.
        """
        wait_s, waited_s = RETRY_DELAY_S, 0.0
        while True:
            try:
                await self._transport.send(batch)
            except PublishRefused as error:
                destination = ", ".join(sorted({one.routing_key for one in batch.messages}))
                log.warning(
                    "could not send a task's result or follow-up tasks to the queue %s; trying "
                    "again. Reason: %s",
                    destination,
                    error,
                )
            else:
                return
            await self._held_messages.hold_for(wait_s)
            waited_s += wait_s
            wait_s = min(2 * wait_s, RETRY_DELAY_MAX_S)
            if waited_s > REPLY_RETRY_TIMEOUT_S:
                batch.messages = [one for one in batch.messages if not _is_reply_queue_result(one)]

    def _add_successors(
        self, batch: OutgoingBatch, request: Request, value: object, inherited: Mapping[str, Any]
    ) -> None:
        """Add the callbacks, and the next task of the chain."""
        callback_results: list[Any] = []
        callbacks, group_id = request.callbacks or (), new_id()
        for index, callback in enumerate(callbacks):
            linked = signature(callback, app=self._app)
            freeze(linked, self._app, request.reply_to)
            callback_results += first_result_tuples(linked)
            # Celery calls several callbacks as one group.
            is_member = len(callbacks) > 1 and not isinstance(linked, group)
            position = {"group_id": group_id, "group_index": index} if is_member else {}
            plan_messages(batch, linked, self._app, (value,), {}, {**inherited, **position})
        request.children += (
            [((group_id, None), callback_results)]
            if len(callback_results) > 1
            else callback_results
        )
        if request.chain:
            *rest, next_step = request.chain
            step = signature(next_step, app=self._app)
            request.children += first_result_tuples(step)
            plan_messages(batch, step, self._app, (value,), {}, inherited, rest)

    async def _submit_chord_part(self, request: Request, value: object) -> None:
        """Submit a header task's value to its chord. If it is the last one, send the body."""
        assert request.chord is not None
        encoded = serialization.encode(value, self._app.conf.result_serializer)
        part = make_part(request, *encoded, type_headers=serialization.type_headers(value, encoded))
        fail_body = partial(self._fail_chord_body, OutgoingBatch(), request)
        body = request.chord
        steps = ChordQueue(self._transport, str(request.group)).submit(
            part,
            body,
            partial(self._send_chord_body, request),
            lambda reason: fail_body(signature(body, app=self._app), ChordError(reason), []),
        )
        await run_steps_async(steps, self._transport.channel)

    async def _send_chord_body(self, request: Request, header: CompleteHeader) -> None:
        assert request.chord is not None
        batch, body = OutgoingBatch(), signature(request.chord, app=self._app)
        conf = self._app.conf
        accept = serialization.content_types(conf.result_accept_content or conf.accept_content)

        def decode(part: Part) -> Any:
            types = part.headers.get(TYPES_HEADER)
            return serialization.decode(part.properties.content_type, part.body, accept, types)

        if (failed := header.failed_part) is not None:  # it has run on a Celery worker
            meta = TaskMeta(failed.headers[TASK_ID_HEADER], states.FAILURE, decode(failed))
            error = ChordError(f"Dependency {meta.task_id} raised {decoded_result(meta)!r}")
            await self._fail_chord_body(batch, request, body, error, [])
            return
        args, inherited = (
            (header.values(decode),),
            {"root_id": request.root_id, "parent_id": request.id},
        )
        request.run_in_saved_context(plan_messages, batch, body, self._app, args, {}, inherited)
        await self._send_follow_ups(request, batch)

    def _add_chord_parts(
        self, batch: OutgoingBatch, request: Request, value: object, inherited: Mapping[str, Any]
    ) -> None:
        """Submit the task's value to its chord, together with the tasks from `add_to_chord`."""
        own = Signature(ACCUMULATE_TASK, (value,), {"index": 0}, app=self._app)
        parts = group([own, *request.added_to_chord]).set(**{MULTI_PART_HEADER: True})
        freeze(parts, self._app, request.reply_to)
        position = {
            "chord": request.chord,
            "group_id": request.group,
            "group_index": request.group_index,
        }
        plan_messages(batch, parts, self._app, (), {}, {**inherited, **position})

    def _retry_message(self, request: Request, retry: Retry) -> OutgoingMessage:
        """Return the message for a retry. It goes to the same queue unless the options differ."""
        retry_request = retry.sig
        assert isinstance(retry_request, message.Request)
        conf, info = self._app.conf, request.delivery_info
        task = self._app.tasks[request.task]
        eta, order_headers = retry_request.eta, retry_headers(request)
        if order_headers and eta is not None and retry_request.expires is not None:
            eta = min(eta, retry_request.expires)  # An expired retry must not hold up its key.
        retry_request = retry_request.copy(
            eta=eta,
            priority=retry.options.get("priority", retry_request.priority),
            headers={**retry_request.headers, **order_headers},
        )
        properties, body = message.encode(
            retry_request,
            serializer=task.serializer or conf.task_serializer,
            compression=task.compression or conf.task_compression,
            now=clock.now(),
        )
        limit_blocking_delay(properties.headers or {})
        # Publish directly to the queue, because an exchange might route it to others too.
        outgoing = OutgoingMessage("", info["queue"], properties, body)
        if retry.options.get("queue") or retry.options.get("exchange"):
            route = self._app.routes.route(retry.options)
            outgoing = OutgoingMessage(
                route.exchange, route.routing_key, properties, body, route.queue
            )
        return apply_before_publish(retry_request, outgoing)

    def _add_replacement(
        self, batch: OutgoingBatch, request: Request, sig: Any, inherited: Mapping[str, Any]
    ) -> None:
        """Add the signature that replaces the task. It inherits the callbacks, chain and chord."""
        options = {
            **inherited,
            "link": request.callbacks,
            "link_error": request.errbacks,
            "chord": request.chord,
            "group_id": request.group,
            "group_index": request.group_index,
            "replaced_task_nesting": request.replaced_task_nesting + 1,
        }
        sig.options.setdefault("task_id", request.id)
        freeze(sig, self._app, request.reply_to)
        planned_count = len(batch.messages)
        nesting = {"replaced_task_nesting": options["replaced_task_nesting"]}
        rest = [
            {**one, "options": {**one.get("options", {}), **nesting}} for one in request.chain or ()
        ]
        plan_messages(batch, sig, self._app, (), {}, options, rest)
        for outgoing in batch.messages[planned_count:]:
            headers = outgoing.properties.headers or {}
            keep_order(request, headers)
            limit_blocking_delay(headers)
            if message.BRANCH_HEADER in request.headers:
                headers[message.BRANCH_HEADER] = request.headers[message.BRANCH_HEADER]

    async def _propagate_failure(
        self, batch: OutgoingBatch, request: Request, outcome: TaskOutcome
    ) -> None:
        """Call a failed task's errbacks, and fail the rest of its chain and its chord."""
        if outcome.is_failure:  # as in Celery, not for a revoked task
            await self._call_errbacks(batch, request, request.errbacks or (), outcome)
        called_errbacks: list[Any] = []
        for next_step in reversed(request.chain or ()):
            await self._fail_skipped_tasks(
                batch, request, signature(next_step, app=self._app), outcome, called_errbacks
            )
        if request.chord is not None:
            await self._fail_chord(
                batch, request, request.chord, request.group, outcome, called_errbacks
            )

    async def _fail_skipped_tasks(
        self,
        batch: OutgoingBatch,
        request: Request,
        task: Signature,
        outcome: TaskOutcome,
        called_errbacks: list[Any],
    ) -> None:
        """Report the tasks in `task` as failed, and fail the chords that depend on them.

        request: the request that failed.
        called_errbacks: the errbacks that have already been called for this failure.
        """
        for leaf in leaf_tasks(task):
            if leaf.id is not None:
                dropped = message.Request(
                    task=leaf.task,
                    id=leaf.id,
                    correlation_id=leaf.id,
                    reply_to=leaf.options.get("reply_to"),
                )
                details = (outcome.state, exception_to_dict(outcome.value), outcome.traceback)
                self._add_result(batch, dropped, None, *details)
        for body, group_id in chord_memberships(task):
            await self._fail_chord(batch, request, body, group_id, outcome, called_errbacks)

    async def _fail_chord(
        self,
        batch: OutgoingBatch,
        request: Request,
        body: Mapping[str, Any],
        group_id: str | None,
        outcome: TaskOutcome,
        called_errbacks: list[Any],
    ) -> None:
        """Fail a chord because a header task failed or won't run."""
        reason, task = outcome.value, signature(body, app=self._app)
        # If the body is a group, its results have no link to the header, so give them the original
        # error.
        if not isinstance(reason, ChordError) and not isinstance(task, group):
            reason = ChordError(f"Dependency {request.id} raised {outcome.value!r}")
        report = partial(self._fail_chord_body, batch, request, task, reason, called_errbacks)
        await self._transport.run_operation(ChordQueue(self._transport, str(group_id)).fail(report))

    async def _fail_chord_body(
        self,
        batch: OutgoingBatch,
        request: Request,
        body: Signature,
        reason: BaseException,
        called_errbacks: list[Any],
    ) -> None:
        """Report a chord's body as failed, and call its errbacks.

        Each errback is called only once, even if enclosing chords have it too.
        """
        failed = TaskOutcome(states.FAILURE, reason)
        # Send the original failure first, because callers of the body look up the cause.
        await self._send_follow_ups(request, batch)
        for one in final_tasks(body):
            errbacks = [errback for errback in errbacks_of(one) if errback not in called_errbacks]
            body_request = message.Request(task=one.task, id=one.id or "", root_id=request.root_id)
            await self._call_errbacks(batch, body_request, errbacks, failed)
        called_errbacks.extend(errback for one in final_tasks(body) for errback in errbacks_of(one))
        await self._fail_skipped_tasks(batch, request, body, failed, called_errbacks)
        await self._send_follow_ups(request, batch)

    async def _call_errbacks(
        self, batch: OutgoingBatch, request: Request, errbacks: Sequence[Any], outcome: TaskOutcome
    ) -> None:
        """Call errbacks: inline if they take the request and error, otherwise as tasks.

        An errback that fails doesn't prevent the failure from being reported.
        """
        for errback in errbacks:
            task = signature(errback, app=self._app)
            registered_task = self._app.tasks.find(task.task)
            try:
                if registered_task is not None and registered_task.takes_failure(task):
                    details = (request, outcome.value, outcome.traceback, *task.args)
                    if registered_task.is_async:
                        await call_async_task(registered_task, *details, **task.kwargs)
                    else:
                        await thread_pool.run_sync_in_thread(
                            registered_task._bind(*details, **task.kwargs)
                        )
                else:
                    freeze(task, self._app, None)
                    inherited = {"root_id": request.root_id}
                    request.run_in_saved_context(
                        plan_messages, batch, task, self._app, (request.id,), {}, inherited
                    )
            except (Exception, SystemExit):
                log.exception("errback %s of task %s raised an exception", task.task, request.id)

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
        runtime_s: float | None = None,
        is_explicit: bool = False,
    ) -> None:
        """Add a state message to `batch`, unless the result is ignored.

        ends_attempt: this state ends the attempt, so a redelivery of the attempt is skipped.
        is_explicit: the task set it with `update_state`, so it is stored despite `ignore_result`.
        """
        destination = self._app.result_destination(request.reply_to)
        if destination is None or (
            not is_explicit
            and (task or _PLACEHOLDER_TASK).is_ignored(self._app.conf, request, state)
        ):
            return
        meta = TaskMeta(request.id, state, value, traceback, request.children)
        if self._app.conf.result_extended:
            meta.extended = {
                "name": request.task,
                "args": request.args,
                "kwargs": request.kwargs,
                "worker": request.hostname,
                "retries": request.retries,
                "queue": request.delivery_info.get("routing_key"),
            }
        run_headers = describe_run(request.task, request.hostname, runtime_s)
        addressing = destination, request.correlation_id, self._app.conf.result_serializer
        is_branch = message.BRANCH_HEADER in request.headers
        attempt = attempt_number(request) if ends_attempt and not is_branch else None
        try:
            outgoing = state_message(
                meta, *addressing, finished_attempt=attempt, run_headers=run_headers
            )
        except (TypeError, ValueError, RecursionError) as error:
            if is_explicit:
                raise
            # The task ran, but its value can't be serialized, so report that error instead.
            meta.status, meta.result = states.FAILURE, exception_to_dict(error)
            meta.extended = {}
            outgoing = state_message(
                meta, *addressing, finished_attempt=attempt, run_headers=run_headers
            )
        batch.messages += convert_result_for_destination(outgoing, request.id, meta.status)


def is_plain_success(request: Request, outcome: TaskOutcome) -> bool:
    """Return whether a task has succeeded, and has no follow-ups."""
    return outcome.state == states.SUCCESS and not (
        request.callbacks or request.chain or request.chord or request.added_to_chord
    )


def _is_reply_queue_result(outgoing: OutgoingMessage) -> bool:
    """Return whether a message is a result that goes to a caller's own reply queue.

    Results for the result stream or a workflow history don't count.
    """
    destination = outgoing.routing_key
    is_kept = destination == RESULT_STREAM or is_history_queue(destination)
    return not is_kept and "task" not in (outgoing.properties.headers or {})
