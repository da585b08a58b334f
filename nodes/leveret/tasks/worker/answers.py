"""Results that callers wait for: told at once, and stored a moment later with others.

See `endpoint.shortcut` for how callers are reached.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from leveret.client import ClientError, Properties
from leveret.tasks.endpoint.postbox import REPLIES
from leveret.tasks.endpoint.replies import RAN_AS, RAN_FOR, RAN_ON, TOLD_AT, Meta, stated
from leveret.tasks.endpoint.shortcut import STORED_WITHIN_S, is_recent
from leveret.tasks.running import Ended, told

if TYPE_CHECKING:
    from leveret.client import Channel
    from leveret.tasks.endpoint.batch import Outgoing
    from leveret.tasks.endpoint.native import TrioLink
    from leveret.tasks.message import Request

    from .credit import Credit
    from .record import Record
    from .registry import Registry

_ADDRESS: Final = re.compile(re.escape(REPLIES) + r"\.[\w.-]{1,200}")
OUTCOMES: Final = f"{REPLIES}.trace"
"""A direct reply to nobody: the broker only records it."""
SIZE_MAX: Final = 64 * 1024
"""Octets of a result that is sent twice."""


class Answers:
    """Tells callers of results.

    nursery: where results wait to be stored. record: where the worker's next process finds them,
    should this one die meanwhile.
    """

    def __init__(
        self,
        link: TrioLink,
        registry: Registry,
        credit: Credit,
        nursery: trio.Nursery,
        record: Record | None = None,
    ) -> None:
        self._link = link
        self._record = record
        self._channel: Channel | None = None
        self._registry = registry
        self._credit = credit
        self._nursery = nursery
        self._told: dict[str, Outgoing] = {}
        """What a thread has told, by task, until it is stored."""
        self._waiting = 0
        self._together = trio.Event()

    async def keep(self, channel: Channel) -> None:
        """Tell results by a channel without confirms, until cancelled."""
        self._channel = channel
        try:
            await trio.sleep_forever()
        finally:
            self._channel = None

    def _way_to(self, request: Request, result: Outgoing) -> tuple[Channel, str] | None:
        """Return by what, and where to, a result is told directly, if it is.

        With more tasks at hand it is only stored: to store many at once costs less than to tell
        each of them twice.
        """
        to, channel = request.answer_to, self._channel
        if (
            channel is None
            or not isinstance(to, str)
            or not _ADDRESS.fullmatch(to)  # anybody may write anything into a header
            or self._registry.reserved
            or len(result.body) > SIZE_MAX
            or not self._link.connection.is_connected
            or not is_recent(request.id)
        ):
            return None
        return channel, to

    def tell(self, request: Request, result: Outgoing) -> None:
        """Tell a result in the thread that has it, unless the loop has to."""
        way = self._way_to(request, result)
        if way is None:
            return
        channel, to = way
        self._told[request.id] = result
        # In this order: who ends a task notes that it is revoked, and then looks at `_told`.
        if not self._registry.is_revoked(request):
            self.note(request, result)
            if channel.publish_now(result.body, to, properties=_short(result.properties)):
                return
        self._told.pop(request.id, None)

    def note(self, request: Request, result: Outgoing) -> None:
        """Keep a result for the worker's next process, so that the task doesn't run again."""
        if self._record is not None:
            self._record.answers(request, result)

    async def report(self, request: Request, ended: Ended) -> None:
        """Let a Leveret broker trace that a task didn't succeed, although no result is stored."""
        channel, connection = self._channel, self._link.connection
        if channel is None or connection.guarantee != "exactly once" or connection.blocked:
            return
        is_error = isinstance(ended.value, BaseException)
        error = {"exc_type": told(ended.value)["exc_type"]} if is_error else None
        ran = {RAN_AS: request.task, RAN_ON: request.hostname, RAN_FOR: ended.runtime_s}
        outcome = stated(Meta(request.id, ended.state, error), OUTCOMES, None, "json", ran=ran)
        with suppress(ClientError), trio.move_on_after(STORED_WITHIN_S):
            await channel.publish(outcome.body, OUTCOMES, properties=outcome.properties)

    def has_told(self, request: Request) -> bool:
        """Whether a thread has told the result of a task, so that it has ended by that."""
        return request.id in self._told

    def may_wait(self, request: Request) -> bool:
        """Whether the end of a task need not be known to the loop at once, but with others."""
        return request.id in self._told and len(self._told) <= self._credit.ahead // 2

    def told(self, request: Request) -> Outgoing | None:
        """Return what a thread has told, for `before_storing`."""
        return self._told.pop(request.id, None)

    async def before_storing(self, request: Request, result: Outgoing, *, is_told: bool) -> None:
        """Tell a result, unless a thread has; return when it is to be stored."""
        if is_told:
            return  # it has waited, see `may_wait`
        way = self._way_to(request, result)
        if way is None:
            return
        channel, to = way
        self.note(request, result)
        with suppress(ClientError):
            await channel.publish(result.body, to, properties=_short(result.properties))
        # What waits is not acknowledged, and the broker must go on sending tasks meanwhile.
        if self._waiting >= self._credit.ahead // 2:
            self._store()
            return
        self._waiting += 1
        if self._waiting == 1:
            self._nursery.start_soon(self._store_soon, self._together)
        await self._together.wait()

    async def _store_soon(self, together: trio.Event) -> None:
        await trio.sleep(STORED_WITHIN_S)
        if together is self._together:
            self._store()

    def _store(self) -> None:
        """Have all that wait go on."""
        self._waiting = 0
        self._together.set()
        self._together = trio.Event()


def _short(stored: Properties) -> Properties:
    """Return what a caller needs of the properties of a result."""
    return Properties(
        content_type=stored.content_type,
        content_encoding=stored.content_encoding,
        correlation_id=stored.correlation_id,
        headers={TOLD_AT: (stored.headers or {})[TOLD_AT]},
    )
