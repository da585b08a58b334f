"""Keeps the calls that have finally failed, so that an operator can run them again."""

from __future__ import annotations

import logging
from copy import copy
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

import trio

from leveret.client import ChannelClosed, ClientError, Properties
from leveret.client.outcomes import describe_failure, keep_failed
from leveret.task_protocol import clock
from leveret.task_protocol.failures import (
    FAILURE_HEADER,
)
from leveret.task_protocol.ids import new_id
from leveret.tasks.execution.step_errors import is_step
from leveret.tasks.protocol import message

from .duplicates import attempt_key, is_generated_id

if TYPE_CHECKING:
    from leveret.client import Message
    from leveret.tasks.app import App
    from leveret.tasks.endpoint.async_transport import AsyncTransport
    from leveret.tasks.execution.runner import TaskOutcome
    from leveret.tasks.protocol.message import Request

log = logging.getLogger("leveret.tasks.worker")

CHANNELS_MAX: Final = 32
_OBSOLETE_HEADERS: Final = frozenset(
    {
        *("eta", "expires"),
        *(message.RESENT_HEADER, message.DIRECT_REPLY_HEADER, message.POSTPONED_HEADER),
        message.UNKNOWN_SINCE_HEADER,
    }
)


class FailedCallKeeper:
    """Copies failed calls to the system queue that belongs to their queue."""

    def __init__(self, app: App, transport: AsyncTransport) -> None:
        self._app = app
        self._connection = transport.connection
        self._channels = trio.Semaphore(CHANNELS_MAX)

    async def keep(self, request: Request, outcome: TaskOutcome, delivery: Message | None) -> None:
        """Store a failed call. If the broker will never accept it, only log that.

        Raises:
            ClientError: the broker can't store it at the moment, so it must be requeued.
        """
        task = self._app.tasks.find(request.task)
        option = None if task is None else task.keep_failed
        is_wanted = self._app.conf.task_keep_failed if option is None else option
        # A workflow's history has its steps, and other brokers have no tools for kept calls.
        if not is_wanted or is_step(request) or self._connection.guarantee != "exactly once":
            return
        queue = request.delivery_info["queue"]
        try:
            if delivery is not None and "task" in delivery.headers:
                properties, body = delivery.properties, delivery.body
            else:  # the message was lost with its process, or has protocol 1
                serializer = (task and task.serializer) or self._app.conf.task_serializer
                properties, body = message.encode(request, serializer=serializer, now=clock.now())
            async with self._channels:
                await self._store(request, outcome, queue, properties, body)
        except (ClientError, TypeError, ValueError) as error:
            is_permanent = isinstance(error, ChannelClosed | TypeError | ValueError)
            if not (is_permanent or delivery is None or delivery.is_settled):
                raise
            log.warning(
                "the failed call %s[%s] is not kept, so it can't be run again. Fix the reason, or "
                "set task_keep_failed=False. Reason: %s",
                request.task,
                request.id,
                error,
            )

    async def _store(
        self, request: Request, outcome: TaskOutcome, queue: str, original: Properties, body: bytes
    ) -> None:
        # If this worker dies now, the call fails once more, and the broker drops the second copy.
        name = attempt_key(request) if is_generated_id(request.id) else new_id()
        previous = str(original.headers and original.headers.get(FAILURE_HEADER))
        publisher = f"failed/{name}/{crc32(body, crc32(previous.encode(errors='replace')))}", 1
        route = request.delivery_info
        failure = describe_failure(
            request.task,
            outcome.value,
            outcome.traceback or "",
            worker=request.hostname or "",
            retries=request.retries,
            **{name: route.get(name) or "" for name in ("exchange", "routing_key")},
        )
        properties = _for_rerun(original, request)
        await keep_failed(self._connection, queue, body, properties, failure, publisher=publisher)


def _for_rerun(original: Properties, request: Request) -> Properties:
    """Return the properties with which a call starts afresh."""
    headers: dict[str, Any] = {
        **{
            key: one
            for key, one in (original.headers or {}).items()
            if key not in _OBSOLETE_HEADERS
        },
        "retries": 0,
        # As its own replacement, the call isn't taken for a duplicate of the attempt that failed.
        "replaced_task_nesting": request.replaced_task_nesting + 1,
    }
    properties = copy(original)
    properties.headers = headers
    return properties
