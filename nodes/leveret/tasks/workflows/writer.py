"""The messages that a worker publishes for a run: records, wake-ups and replies."""

from __future__ import annotations

from traceback import format_exception
from typing import Final

from leveret.client import MessageTooLarge
from leveret.histories import records
from leveret.histories.records import Record
from leveret.tasks import states
from leveret.tasks.endpoint.batch import OutgoingBatch, OutgoingMessage
from leveret.tasks.endpoint.result_cache import TASK_NAME_HEADER, TaskMeta, state_message
from leveret.tasks.endpoint.trio_transport import TrioTransport
from leveret.tasks.execution.runner import exception_to_dict
from leveret.tasks.signature import SignatureApp

from . import messages
from .errors import NoAnswer

UNSTORABLE_ERRORS: Final = (TypeError, ValueError, RecursionError, MessageTooLarge)
"""The errors that are raised when a value can't be serialized or is too large to store."""


def to_task_meta(value: object) -> TaskMeta:
    """Return a value, or an exception, in the form of a task's result."""
    if isinstance(value, Exception):
        return TaskMeta(
            "", states.FAILURE, exception_to_dict(value), "".join(format_exception(value))
        )
    return TaskMeta("", states.SUCCESS, value)


async def publish_confirmed(transport: TrioTransport, *outgoing: OutgoingMessage) -> None:
    """Publish messages, and wait until the broker has stored them."""
    batch = OutgoingBatch()
    batch.messages += outgoing
    await transport.send(batch)


class RunWriter:
    """Publishes the messages of one run. `run` is the name of its history queue."""

    def __init__(self, app: SignatureApp, transport: TrioTransport, run: str) -> None:
        self.app = app
        self.run = run
        self._transport = transport
        self.epoch = ""
        """The history's epoch when this worker took over the run. The records that it writes are
        valid only in that epoch."""

    async def send(self, *outgoing: OutgoingMessage) -> None:
        """Publish messages, and wait until the broker has stored them."""
        await publish_confirmed(self._transport, *outgoing)

    async def write(self, record: Record) -> None:
        """Append a record to the history."""
        record.epoch = self.epoch
        properties = record.properties(messages.now_ms())
        await self._transport.channel.publish(
            record.body, self.run, properties=properties, mandatory=True
        )

    async def wake_at(self, wakeup: Record, due_ms: int) -> None:
        """Publish a wake-up message that the broker delivers at `due_ms`."""
        wakeup.due_ms = due_ms
        await self.send(messages.wakeup_message(wakeup, self.run, due_ms - messages.now_ms()))

    async def reply(self, request: Record, value: object) -> None:
        """Send a value, an exception or a `TaskMeta` to a request's sender, if it wants a reply."""
        try:
            await self._send_reply(
                request, value if isinstance(value, TaskMeta) else to_task_meta(value)
            )
        except UNSTORABLE_ERRORS as error:
            await self._send_reply(request, to_task_meta(error))

    async def refuse(self, request: Record, reason: str) -> None:
        """Reply to a request with a `NoAnswer` error that gives `reason`."""
        workflow, id_ = records.split_history_queue_name(self.run)
        await self.reply(request, NoAnswer(f"run {id_} of {workflow} {reason}"))

    async def _send_reply(self, request: Record, meta: TaskMeta) -> None:
        if request.reply_to:
            result = state_message(
                TaskMeta(request.id, meta.status, meta.result, meta.traceback),
                request.reply_to,
                request.request or request.id,
                self.app.conf.result_serializer,
                run_headers={TASK_NAME_HEADER: records.split_history_queue_name(self.run)[0]},
            )
            await self.send(
                *messages.convert_result_for_destination(result, request.id, meta.status)
            )
