"""Names that releases had on `App`, and that now belong to its parts.

Leveret itself calls only `outgoing`, because a subclass may change the messages there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from leveret.task_protocol.ids import id_text
from leveret.tasks import states
from leveret.tasks.calls.destinations import OutboxRow
from leveret.tasks.endpoint import Endpoint
from leveret.tasks.endpoint.deadlines import NO_DEADLINE, Deadline

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from uuid import UUID

    from leveret.client.core.message import BaseMessage
    from leveret.task_protocol.results import TaskMeta
    from leveret.tasks.calls.sender import Sender
    from leveret.tasks.calls.unique import UniqueKey
    from leveret.tasks.endpoint.batch import OutgoingBatch, OutgoingMessage
    from leveret.tasks.endpoint.blocking_transport import BlockingTransport
    from leveret.tasks.endpoint.result_cache import ResultCache
    from leveret.tasks.signature import Signature


class Forwarders(Endpoint):
    """Keeps the programs of earlier releases working."""

    _sender: Sender

    def frozen(self, task: Signature) -> Any:
        """See `Sender.freeze`."""
        return self._sender.freeze(task)

    def outgoing(self, task: Signature, *, chain: Sequence[Mapping[str, Any]]) -> OutgoingMessage:
        """See `Sender.message_for`."""
        return self._sender.message_for(task, chain)

    @property
    def _has_own_outgoing(self) -> bool:
        return getattr(self.outgoing, "__func__", None) is not _ORIGINAL_OUTGOING

    def call_coming(
        self,
        tasks: Iterator[Any],
        body: Signature,
        args: Sequence[Any] | None,
        kwargs: Mapping[str, Any] | None,
        options: Mapping[str, Any],
    ) -> Any:
        """See `Sender.call_lazy_chord`."""
        return self._sender.call_lazy_chord(tasks, body, args, kwargs, options)

    def build_unsent(
        self, task: Signature, unsent: OutboxRow | None = None, **options: Any
    ) -> tuple[OutgoingBatch, UniqueKey | None]:
        """See `Sender.build_row`."""
        return self._sender.build_row(task, unsent or OutboxRow(self), options)

    @property
    def link(self) -> BlockingTransport:
        """See `Transports.blocking`."""
        return self._transports.blocking

    @property
    def replies(self) -> ResultCache:
        """See `Results.cache`."""
        return self._results.cache

    @property
    def tables(self) -> Any:
        """See `Results.tables`."""
        return self._results.tables

    def reply_to(self) -> str | None:
        """See `Results.reply_to`."""
        return self._results.reply_to()

    def result_destination(self, reply_to: str | None) -> str | None:
        """See `Results.destination`."""
        return self._results.destination(reply_to)

    def take_reply(self, reply: BaseMessage, cache: ResultCache | None = None) -> None:
        """See `Results.take_reply`."""
        self._results.take_reply(reply, cache)

    def look_up(
        self,
        task_id: str | UUID,
        timeout: float | None = None,
        *,
        is_poll: bool = False,
        deadline: Deadline = NO_DEADLINE,
    ) -> TaskMeta:
        """See `Results.look_up`. With `timeout`, wait that long for the task's end."""
        if timeout is None:
            return self._results.look_up(task_id, is_poll=is_poll)
        task_id = id_text(task_id)
        _pin = self._results.cache.pin(task_id)  # otherwise a large result isn't cached
        self._results.watch_in_thread(task_id, timeout, deadline)
        return self._results.cache.meta(task_id)

    def keep_result(
        self,
        id_: str | UUID,
        value: object,
        state: str = states.SUCCESS,
        traceback: str | None = None,
    ) -> None:
        """See `Results.store`."""
        self._results.store(id_, value, state, traceback)

    def forget_result(self, task_id: str | UUID) -> None:
        """See `Results.forget`."""
        self._results.forget(task_id)


_ORIGINAL_OUTGOING: Final = Forwarders.outgoing
