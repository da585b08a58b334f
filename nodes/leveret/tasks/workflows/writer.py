"""The messages that a worker publishes for a run: records, wake-ups and replies."""

from __future__ import annotations

from traceback import format_exception
from typing import Final

from leveret.client import MessageTooLarge
from leveret.histories import records
from leveret.histories.records import Record
from leveret.tasks import states
from leveret.tasks.endpoint.batch import Batch, Outgoing
from leveret.tasks.endpoint.native import TrioLink
from leveret.tasks.endpoint.replies import RAN_AS, Meta, stated
from leveret.tasks.running import told
from leveret.tasks.signature import Caller

from . import messages
from .errors import NoAnswer

UNWRITABLE: Final = (TypeError, ValueError, RecursionError, MessageTooLarge)
"""Errors about a value that can't be stored."""


def meta_of(value: object) -> Meta:
    """Return a value, or an exception, in the form of a task's result."""
    if isinstance(value, Exception):
        return Meta("", states.FAILURE, told(value), "".join(format_exception(value)))
    return Meta("", states.SUCCESS, value)


async def send(link: TrioLink, *outgoing: Outgoing) -> None:
    """Publish messages, and wait until the broker has stored them."""
    batch = Batch()
    batch.messages += outgoing
    await link.send(batch)


class Writer:
    """Publishes for one run. run: the queue with its history."""

    def __init__(self, app: Caller, link: TrioLink, run: str) -> None:
        self.app = app
        self.run = run
        self._link = link
        self.epoch = ""
        """The epoch in which the worker took the run. Its records count only in this epoch."""

    async def send(self, *outgoing: Outgoing) -> None:
        """Publish messages, and wait until the broker has stored them."""
        await send(self._link, *outgoing)

    async def write(self, record: Record) -> None:
        """Append a record to the history."""
        record.epoch = self.epoch
        properties = record.properties(messages.now_ms())
        await self._link.channel.publish(
            record.body, self.run, properties=properties, mandatory=True
        )

    async def wake_at(self, wakeup: Record, due_ms: int) -> None:
        """Wake the run at this time."""
        wakeup.due_ms = due_ms
        await self.send(messages.to_workers(wakeup, self.run, due_ms - messages.now_ms()))

    async def reply(self, request: Record, value: object) -> None:
        """Send a value, an exception or a `Meta` to the sender of a request, if it waits."""
        try:
            await self._reply(request, value if isinstance(value, Meta) else meta_of(value))
        except UNWRITABLE as error:
            await self._reply(request, meta_of(error))

    async def refuse(self, request: Record, reason: str) -> None:
        """Raise `NoAnswer` for the sender of a request."""
        workflow, id_ = records.split(self.run)
        await self.reply(request, NoAnswer(f"run {id_} of {workflow} {reason}"))

    async def _reply(self, request: Record, meta: Meta) -> None:
        if request.reply_to:
            result = stated(
                Meta(request.id, meta.status, meta.result, meta.traceback),
                request.reply_to,
                request.request or request.id,
                self.app.conf.result_serializer,
                ran={RAN_AS: records.split(self.run)[0]},
            )
            await self.send(*messages.routed(result, request.id, meta.status))
