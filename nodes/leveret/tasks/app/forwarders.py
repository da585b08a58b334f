"""Names that releases had on `App`, and that now belong to its parts.

Leveret calls the methods through the app, because a subclass or a test may replace them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from leveret.tasks.calls.destinations import OutboxRow
from leveret.tasks.endpoint import Endpoint

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from leveret.tasks.calls.sender import Sender
    from leveret.tasks.calls.unique import UniqueKey
    from leveret.tasks.endpoint.batch import OutgoingBatch, OutgoingMessage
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

    def build_unsent(
        self, task: Signature, unsent: OutboxRow | None = None, **options: Any
    ) -> tuple[OutgoingBatch, UniqueKey | None]:
        """See `Sender.build_row`."""
        return self._sender.build_row(task, unsent or OutboxRow(self), options)


_ORIGINAL_OUTGOING: Final = Forwarders.outgoing
