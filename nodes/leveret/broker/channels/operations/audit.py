"""Adds what clients purge, delete and unbind to the audit trail."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from leveret.broker.announcements.audit import Section, section_for
from leveret.broker.policies.system_queues import declared_kind

if TYPE_CHECKING:
    from leveret.broker.channels.state import ChannelState
    from leveret.catalog.model import Queue

_ROUTINE_KINDS: Final = frozenset({"lock", "permits", "chord"})
"""Workers purge and delete these system queues for every call."""


def record_change(
    channel: ChannelState, action: str, details: str, queue: Queue | None = None, messages: int = 0
) -> None:
    """Record a client's change to `queue`, or else to an exchange."""
    directory, session = channel.services.directory, channel.connection.session
    if not session.protocol:  # an operation, which has its own entry
        return
    section: Section = "topology"
    if queue is not None:
        # A deleted queue is no longer among the system queues.
        kind = declared_kind(queue)
        if kind in _ROUTINE_KINDS:
            return
        section = "temporary" if kind == "history" else section_for(queue, messages)
    directory.audit.record(section, session.origin, action, channel.vhost, details, messages)
