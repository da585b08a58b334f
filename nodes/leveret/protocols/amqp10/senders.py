"""The links of a node that publish to one queue, and have to end when that queue is deleted."""

from __future__ import annotations

from typing import TYPE_CHECKING

from leveret.catalog.commands import Deleted, Restored
from leveret.catalog.model import Queue

from .errors import RESOURCE_DELETED, Failure

if TYPE_CHECKING:
    from leveret.catalog.catalog import Catalog
    from leveret.catalog.commands import Event

    from .session import Incoming


class Senders:
    """Fails each link when its queue is deleted; otherwise, its messages would vanish."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._by_queue: dict[int, dict[Incoming, None]] = {}
        catalog.on_change(self._on_change)

    def add(self, link: Incoming) -> None:
        """Watch the queue of a link, if it has one."""
        if link.uid:
            self._by_queue.setdefault(link.uid, {})[link] = None
            self._check(link.uid)

    def discard(self, link: Incoming) -> None:
        """Stop watching for a link."""
        links = self._by_queue.get(link.uid, {})
        links.pop(link, None)
        if not links:
            self._by_queue.pop(link.uid, None)

    def _on_change(self, event: Event) -> None:
        match event:
            case Deleted(Queue() as queue):
                self._check(queue.uid)
            case Restored():
                for uid in list(self._by_queue):
                    self._check(uid)

    def _check(self, uid: int) -> None:
        if uid in self._by_queue and self._catalog.model.queue_by_uid(uid) is None:
            for link in self._by_queue.pop(uid):
                assert link.route is not None
                link.fail(Failure(RESOURCE_DELETED, f"queue '{link.route.key}' is deleted"))
