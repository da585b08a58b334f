"""Decodes a delivery, and gathers the facts that decide whether its task runs here.

The start conditions say how long a call must wait. Only admission decides where: a long wait is
spent in the broker, if that can delay messages.
"""

from __future__ import annotations

from contextlib import suppress
from copy import copy
from datetime import UTC, datetime
from typing import Any

import trio

from leveret.client import ClientError, Message
from leveret.task_protocol import clock
from leveret.tasks.app.task import Task
from leveret.tasks.config import dialects
from leveret.tasks.config.task_options import resolve_option
from leveret.tasks.protocol import message, serialization
from leveret.tasks.protocol.message import Request
from leveret.tasks.sending.message_groups import retry_headers
from leveret.tasks.transport.async_transport import AsyncTransport

from .attempts.attempt import Attempt, ReceivedCall
from .attempts.claim import StartClaim
from .attempts.crash_journal import CrashJournal
from .attempts.decisions import (
    Action,
    DeliveryFacts,
    RequeueMessage,
    decide_action,
)
from .attempts.keys import attempt_key
from .attempts.timing import POLL_INTERVAL_S
from .conditions.order import StartConditions
from .intake.delays import postpone
from .ownership.owner import TaskOwnership
from .worker_state import WorkerState


class InvalidMessage(Exception):
    """A message isn't a valid task."""

    def __init__(self, reason: Exception) -> None:
        self.reason = reason


class UnknownTask(Exception):
    """A message calls a task that isn't registered in this worker."""

    def __init__(self, call: ReceivedCall) -> None:
        self.call = call


class Admission:
    """Turns deliveries into attempts, and tells the worker's actor what to do with them."""

    def __init__(
        self,
        worker: WorkerState,
        transport: AsyncTransport,
        *,
        ownership: TaskOwnership,
        conditions: StartConditions,
        journal: CrashJournal | None,
    ) -> None:
        self._worker = worker
        self._transport = transport
        self._ownership = ownership
        self._conditions = conditions
        self._journal = journal
        self._is_acks_late_set = worker.app.conf.is_set("task_acks_late")
        self._can_isolate = worker.pools.has_processes
        self._accept = serialization.content_types(worker.app.conf.accept_content)

    def decode(self, delivery: Message, queue: str) -> Attempt:
        """Return the attempt that a delivery asks for.

        Raises:
            InvalidMessage, UnknownTask: this worker can't run it.
        """
        try:
            body = message.decompressed(delivery.properties, delivery.body)
            self._worker.prefetch.record_size(len(body))
            request = message.decode_decompressed(delivery.properties, body, self._accept)
        except Exception as error:  # messages are untrusted
            raise InvalidMessage(error) from error
        if self._worker.app.conf.task_hide_arguments:  # its sender may lack the setting
            request._hide_arguments()
        request.hostname = self._worker.hostname
        if request.retries or request._snoozes:  # a direct reply could overtake the last state
            request.direct_reply_to = None
        is_resent = message.RESENT_HEADER in delivery.headers
        request.delivery_info = {
            "exchange": delivery.exchange,
            "routing_key": delivery.routing_key,
            "queue": queue,
            "priority": request.priority,
            "redelivered": delivery.redelivered or is_resent,
        }
        task = self._worker.app.tasks.find(request.task)
        if task is not None and message.BY_NAME_HEADER in delivery.headers:
            _apply_default_expiry(task, request, delivery.headers[message.BY_NAME_HEADER])
        receipt = self._ownership.make_receipt(delivery, can_run=task is not None)
        if task is None:
            raise UnknownTask(ReceivedCall(None, request, delivery, receipt))
        acks_late = resolve_option(task, "acks_late", self._worker.app.conf)
        # With `ordered_by`, the acknowledgement lets the next call start.
        acks_late = bool(acks_late or task.ordered_by or task._batching)
        facts = DeliveryFacts(
            acks_late=acks_late,
            # An early acknowledgement that is only Celery's default is no promise.
            starts_after_confirm=not acks_late
            and (task.acks_late is not None or self._is_acks_late_set),
            is_redelivered=delivery.redelivered,
            is_resent=is_resent,
            can_isolate=self._can_isolate,
            size_bytes=len(body),
            can_postpone=self._transport.connection.capabilities.is_leveret,
        )
        claim = StartClaim(request, delivery, self._journal)
        return Attempt(task, request, delivery, receipt, queue=queue, facts=facts, claim=claim)

    def decide(self, attempt: Attempt) -> Action:
        """Return what to do next, by the facts that are known now.

        Raises:
            RequeueMessage: the worker is shutting down.
        """
        request = attempt.request
        facts = attempt.facts
        registry = self._worker.registry
        if facts.is_redelivered:
            facts.unfinished_runs = registry.crash_counts.unfinished_runs(attempt_key(request))
        if self._can_isolate:
            facts.is_name_isolated = registry.crash_counts.is_isolated(request.task)
        facts.is_revoked |= registry.is_revoked(request)
        stored = self._worker.revocations
        facts.may_be_revoked = stored.can_match and stored.may_include(request)
        facts.is_expired = request.expires is not None and request.expires <= clock.now()
        facts.has_room = self._worker.held_messages.has_room_for(facts.size_bytes)
        self._conditions.measure_waits(attempt)
        action = decide_action(facts)
        if self._worker.is_giving_back and action not in {Action.LOOK_UP, Action.SKIP}:
            raise RequeueMessage
        return action

    async def gather_facts(self, attempt: Attempt, action: Action) -> DeliveryFacts | None:
        """Wait, look up or postpone. Return the new facts, or None if the attempt has left.

        Raises:
            RequeueMessage: the worker is shutting down.
        """
        request = attempt.request
        delivery = attempt.delivery
        facts = copy(attempt.facts)
        if action is Action.WAIT:
            await self._ownership.scheme(delivery).wait_for_news(request, facts)
            facts.has_waited = True
        elif action is Action.LOOK_UP:
            facts.has_finished = await self._ownership.has_finished(attempt)
        elif action is Action.CHECK_REVOKED:
            facts.is_revoked = await self._worker.revocations.includes(request, delivery)
            facts.has_checked_revoked = True
        elif await postpone(
            self._transport,
            request,
            delivery,
            max(facts.delay_s, facts.expected_wait_s),
            retry_headers(request),
            name=self._ownership.call_name(request, delivery),
        ):
            return None
        else:
            facts.can_postpone = False
        return facts

    async def set_aside(self, delivery: Message, delay_s: float) -> None:
        """Keep a message without its body for `delay_s`, for a broker that can't delay it.

        Raises:
            RequeueMessage: always, so that the broker delivers the body again.
        """
        delivery.body = b""
        due_at = trio.current_time() + delay_s

        async def wait() -> None:
            while trio.current_time() < due_at and not delivery.is_stale:  # noqa: ASYNC110
                await trio.sleep_until(min(due_at, trio.current_time() + POLL_INTERVAL_S))

        await self._worker.held_messages.hold_until(wait)
        with suppress(ClientError):  # no other error may settle a message that lacks its body
            await self._worker.prefetch.update()  # first, or all that are due return at once
        raise RequeueMessage


def _apply_default_expiry(task: Task[..., Any, Any], request: Request, sent_ms: Any) -> None:
    """Give a call by name the task's `expires`, which its caller couldn't know.

    Raises:
        InvalidMessage: the option or the call's time is invalid.
    """
    if request.expires or task.expires is None or dialects.current.ignores_expires_by_name:
        return
    try:
        sent_at = datetime.fromtimestamp(sent_ms / 1000, UTC)
        request.expires = message.parse_time_option("expires", task.expires, sent_at)
    except Exception as error:  # messages are untrusted
        raise InvalidMessage(error) from error
