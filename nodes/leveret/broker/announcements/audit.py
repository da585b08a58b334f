"""The audit trail: who has changed or deleted what. It goes to the log and to the catalog."""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Callable
from itertools import count
from typing import Final, Literal, NamedTuple, get_args

import msgspec

from leveret.catalog import Catalog
from leveret.catalog.commands import AUDIT_FORMAT, AppendAudit
from leveret.catalog.model import Queue

log = logging.getLogger("leveret.audit")

Section = Literal["administration", "messages", "batches", "topology", "temporary", "refusals"]
AUDIT_SECTION_ENTRIES_MAX: Final = 2_000
"""Each section has its own limit, so that a flood in one can't push out the others."""
_RATE_LIMITED: Final = frozenset({"temporary", "refusals"})
PER_MINUTE_MAX: Final = 30
TEXT_LENGTH_MAX: Final = 300
ENTRIES_PER_COMMAND_MAX: Final = 200


class Origin(NamedTuple):
    """Who has made a request, and with which protocol from which address."""

    user: str
    source: str


class AuditEntry(msgspec.Struct, frozen=True):
    """One action. `skipped` counts the entries of its section that a flood has cost before it."""

    at_ms: int
    node: int
    number: int
    user: str
    source: str
    action: str
    vhost: str
    details: str
    messages: int | None
    skipped: int


def section_for(queue: Queue, messages: int | None) -> Section:
    """Return the section for a change to a queue that affects this many messages."""
    if queue.exclusive or queue.auto_delete or queue.name.startswith("amq.gen-"):
        return "temporary"
    if messages == 0:
        return "topology" if queue.durable else "temporary"
    return "messages" if queue.durable else "topology"


class AuditTrail:
    """Records one node's entries, without making anybody wait."""

    def __init__(self, catalog: Catalog, node: int, now_ms: Callable[[], int]) -> None:
        self._catalog, self._node, self._now_ms = catalog, node, now_ms
        self._numbers = count(1)
        self._pending = {
            name: deque[bytes](maxlen=AUDIT_SECTION_ENTRIES_MAX) for name in get_args(Section)
        }
        self._minute = 0
        self._this_minute, self._skipped = Counter[Section](), Counter[Section]()
        self.is_stored = False
        """Whether entries go to the catalog, too. They do if operators can reach the node."""
        self.commands_in_flight = 0

    def record(
        self,
        section: Section,
        origin: Origin,
        action: str,
        vhost: str = "",
        details: str = "",
        messages: int | None = None,
    ) -> None:
        """Add an entry. None of its texts may contain a secret."""
        now_ms = self._now_ms()
        if now_ms // 60_000 != self._minute:
            self._minute, self._this_minute = now_ms // 60_000, Counter()
        self._this_minute[section] += 1
        if section in _RATE_LIMITED and self._this_minute[section] > PER_MINUTE_MAX:
            self._skipped[section] += 1
            return
        user, source, vhost, details = (
            text[:TEXT_LENGTH_MAX].encode(errors="replace").decode()
            for text in (*origin, vhost, details)
        )
        number, skipped = next(self._numbers), self._skipped.pop(section, 0)
        entry = AuditEntry(
            now_ms, self._node, number, user, source, action, vhost, details, messages, skipped
        )
        log.info("audit trail", extra=msgspec.structs.asdict(entry))
        if self.is_stored:
            self._pending[section].append(msgspec.msgpack.encode(entry))
            self.flush()

    def flush(self) -> None:
        """Submit the entries that wait, unless earlier ones are on their way."""
        if self.commands_in_flight or self._catalog.model.format < AUDIT_FORMAT:
            return
        for section, pending in self._pending.items():
            if size := min(len(pending), ENTRIES_PER_COMMAND_MAX):
                entries = tuple(pending.popleft() for _ in range(size))
                self.commands_in_flight += 1
                command = AppendAudit(section, entries, AUDIT_SECTION_ENTRIES_MAX)
                self._catalog.submit(command, self._on_stored)

    def _on_stored(self, _: object) -> None:
        self.commands_in_flight -= 1
        self.flush()

    def encoded_entries(self) -> list[bytes]:
        """Return the stored entries, and this node's that wait to be stored."""
        sections = (*self._catalog.model.audit_trail.values(), *self._pending.values())
        return [entry for section in sections for entry in section]
