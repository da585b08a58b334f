"""The messages that a worker publishes for a run: records, wake-ups and replies."""

from __future__ import annotations

from collections.abc import Callable, Collection
from traceback import format_exception
from typing import Final

from leveret.client import Channel, MessageTooLarge, Properties
from leveret.task_protocol.histories import records
from leveret.task_protocol.histories.records import Record
from leveret.task_protocol.names import (
    RESULT_STREAM,
    REVOCATION_STREAM,
    REVOCATION_STREAM_ARGUMENTS,
)
from leveret.task_protocol.results import TASK_NAME_HEADER, TaskMeta
from leveret.tasks import states
from leveret.tasks.endpoint.async_transport import AsyncTransport
from leveret.tasks.endpoint.batch import OutgoingBatch, OutgoingMessage
from leveret.tasks.endpoint.operations import Operation
from leveret.tasks.endpoint.result_cache import ABORTED, state_message
from leveret.tasks.execution.step_errors import step_error_to_dict
from leveret.tasks.routing import Queue
from leveret.tasks.signature import SignatureApp

from . import messages
from .errors import NoAnswer

UNSTORABLE_ERRORS: Final = (TypeError, ValueError, RecursionError, MessageTooLarge)
"""The errors that are raised when a value can't be serialized or is too large to store."""
_REVOCATIONS: Final = Queue(REVOCATION_STREAM, queue_arguments=REVOCATION_STREAM_ARGUMENTS)


def to_task_meta(value: object) -> TaskMeta:
    """Return a value, or an exception, in the form of a task's result."""
    if isinstance(value, Exception):
        return failure_meta(value)
    return TaskMeta("", states.SUCCESS, value)


def failure_meta(error: BaseException) -> TaskMeta:
    """Return an exception in the form of a task's result, which every serializer can write."""
    stack = "".join(format_exception(error)).encode(errors="backslashreplace").decode()
    return TaskMeta("", states.FAILURE, step_error_to_dict(error), stack)


def child_cancel_id(key: str, name: str = "") -> str:
    """Return the ID of the record by which a parent cancels the child that has this key."""
    return f"{key}/{name or 'cancel'}"


async def publish_confirmed(transport: AsyncTransport, *outgoing: OutgoingMessage) -> None:
    """Publish messages, and wait until the broker has stored them."""
    batch = OutgoingBatch()
    batch.messages += outgoing
    await transport.send(batch)


class RunWriter:
    """Publishes the messages of one run.

    run: the name of its history queue.
    versions: the names with which this worker's code is known to call `flow.version`.
    """

    def __init__(
        self, app: SignatureApp, transport: AsyncTransport, run: str, versions: Collection[str] = ()
    ) -> None:
        self._versions = versions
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
        await self._transport.channel.publish(
            record.body, self.run, properties=self._properties(record), mandatory=True
        )

    async def write_under_lock(
        self, record: Record, lock: Channel, is_lost: Callable[[], bool]
    ) -> None:
        """Append a record through the channel that locks the run, without waiting for a confirm.

        Unlike `write`, this doesn't send the record after a reconnect, when the lock is gone.
        """
        await lock._publish_unless(
            record.body, self.run, properties=self._properties(record), is_late=is_lost
        )

    def _properties(self, record: Record) -> Properties:
        record.epoch, record.format = self.epoch, records.RECORD_FORMAT
        record.versions = "\n".join(self._versions)
        return record.properties(messages.now_ms())

    async def wake_at(self, wakeup: Record, due_ms: int) -> None:
        """Publish a wake-up message that the broker delivers at `due_ms`."""
        wakeup.due_ms = due_ms
        await self.send(messages.wakeup_message(wakeup, self.run, due_ms - messages.now_ms()))

    async def run_operation(self, operation: Operation[None]) -> None:
        """Run a multi-step operation on the broker."""
        await self._transport.run_operation(operation)

    async def stop_work(self, step: Record, key: str, *, is_forced: bool = False) -> None:
        """Revoke the task, or cancel the child workflow, of the step that has this first record."""
        if step.step == "task":
            outgoing = [
                OutgoingMessage("", REVOCATION_STREAM, Properties(), key.encode(), _REVOCATIONS)
            ]
            if self.app.reply_to() == RESULT_STREAM:  # so that a running task can find out
                serializer = self.app.conf.result_serializer
                outgoing.append(
                    state_message(TaskMeta(key, ABORTED), RESULT_STREAM, key, serializer)
                )
            await self.send(*outgoing)
        elif step.step == "workflow":
            name = records.FORCED_CANCEL if is_forced else ""
            cancel = Record(records.CANCEL, child_cancel_id(key, name), name=name)
            child = records.history_queue_name(step.name, step.child or key)
            await self.send(messages.history_and_wakeup_message(cancel, child))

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
