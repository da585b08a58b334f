"""The short way of a result: to the process that called, past all queues.

Results are in a stream, for everybody, and come out of it once they are synced. Who calls a single
task mostly waits for it. So a worker that has nothing else to do tells the caller first, by a
direct reply, and has the result stored a moment later. Nothing depends on that reply: if it is
lost, the result comes out of the stream. If it is there before the confirm of the task, nobody
waits for that: what has run need not be stored.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from typing import Final

from leveret.client.core.message import BaseMessage
from leveret.tasks import clock
from leveret.tasks.ids import called_at
from leveret.tasks.message import ANSWER_TO

from .batch import Batch, Outgoing
from .postbox import STREAM

log = logging.getLogger("leveret.tasks.link")

STORED_WITHIN_S: Final = 0.02
"""After a caller has got a result, the result waits this long to be stored together with others."""
RECENT_S: Final = 1.0
"""A result takes the short way only this long after the call. Later, the gain is too small."""


def is_recent(task_id: str, within_s: float = RECENT_S) -> bool:
    """Whether a task was called a moment ago, or its id doesn't say when it was called."""
    at = called_at(task_id)
    return at is None or clock.now().timestamp() - at < within_s


def storing_s(task_id: str) -> float:
    """Return how long a reader must wait for a result that its caller may already have."""
    # The reader's clock may be ahead of the worker's.
    return 1.5 * STORED_WITHIN_S if is_recent(task_id, 3 * RECENT_S) else 0.0


class Shortcut:
    """The caller's side. take: handles results, on whichever way they come.

    The address for direct replies is made by the caller's node, for each connection anew. The node
    writes it into messages on their way, so the caller reads it in a greeting to itself.
    """

    def __init__(self, take: Callable[[BaseMessage], None]) -> None:
        self._take = take
        self._address = ""
        self._recoveries = 0
        self._confirms: dict[str | None, Future[None]] = {}
        """Those that callers wait for, by the ids of their tasks."""

    def came(self, message: BaseMessage) -> None:
        """Handle a result, or a greeting."""
        try:
            if message.body:
                self._take(message)
            else:
                self._address = message.properties.reply_to or ""
        except Exception:
            log.exception(
                "could not read a task's result because of an error in Leveret; please report "
                "the stack trace"
            )

    def answered(self, message: BaseMessage) -> None:
        """Handle a direct reply: a task has ended."""
        self.came(message)
        confirm = self._confirms.get(message.properties.correlation_id)
        if confirm is not None:
            with suppress(InvalidStateError):  # it was confirmed or cancelled a moment ago
                confirm.set_result(None)

    def offer(self, batch: Batch, recoveries: int) -> bool:
        """Write the address into a task that is called alone; return whether to greet again.

        recoveries: how often the connection was lost: then there is another address.
        """
        if recoveries != self._recoveries:
            self._recoveries = recoveries
            self._address = ""
            return True
        if self._address and len(batch.messages) == 1:
            properties = batch.messages[0].properties
            if properties.reply_to == STREAM and properties.headers is not None:
                properties.headers[ANSWER_TO] = self._address
        return False

    def sent(self, task: Outgoing, confirm: Future[None]) -> None:
        """Have the result of a task that was called alone be as good as its confirm."""
        headers, id_ = task.properties.headers, task.properties.correlation_id
        if headers is not None and ANSWER_TO in headers:
            self._confirms[id_] = confirm
            confirm.add_done_callback(lambda _: self._confirms.pop(id_, None))
