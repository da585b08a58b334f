"""The links' channel on which the actors of one queue on several nodes talk."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from leveret.actors import tell
from leveret.catalog.commands import Created, Restored
from leveret.catalog.model import Queue
from leveret.transport import Peers

from . import protocol
from .messages import PeerDown, PeerMessage, PeerUp

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from leveret.actors import Ref
    from leveret.catalog import Catalog
    from leveret.catalog.commands import Event

    from .logs.queue_logs import QueueLogs

CHANNEL: Final = "queue"

FromPeer = PeerMessage | PeerUp | PeerDown


class QueueLinks:
    """This node's end of it; what comes goes to the queue's actor, or to its log."""

    def __init__(
        self,
        links: Peers,
        logs: QueueLogs,
        *,
        catalog: Catalog,
        queue: Callable[[int], Ref[FromPeer] | None],
        awake: Mapping[int, Ref[FromPeer]],
    ) -> None:
        """Listen from now on.

        queue: returns a queue's actor by its uid, or None if the catalog has no such queue.
        awake: the actors that there are.
        """
        self._logs = logs
        self._catalog = catalog
        self._queue = queue
        self._awake = awake
        self._early: dict[int, list[tuple[int, object]]] = {}
        """What was said to queues that this node's catalog does not know yet, by uid."""
        catalog.on_change(self._catalog_changed)
        links.on_message(CHANNEL, self._peer_says)
        links.on_up(self._link_up)
        links.on_down(self._link_down)
        links.on_overdue(logs.release_waiting)

    def _peer_says(self, node: int, payload: object) -> None:
        match payload:
            case (int(uid), (str(), *_) as body):
                said = protocol.parse(body)
            case _:
                return
        ref = self._queue(uid)
        if ref is None and uid >= self._catalog.model.uid_next:
            # The other node has heard of a new queue before this one.
            self._early.setdefault(uid, []).append((node, payload))
        elif isinstance(said, protocol.Apply | protocol.Applied):
            self._logs.peer_says(node, uid, said)
        elif ref is not None and said is not None:
            tell(ref, PeerMessage(node, said))

    def _catalog_changed(self, event: Event) -> None:
        """Hear what was said to queues that the catalog has now."""
        match event:
            case Created(Queue() as queue):
                self._hear(queue.uid)
            case Restored():
                for uid in [u for u in self._early if u < self._catalog.model.uid_next]:
                    self._hear(uid)

    def _hear(self, uid: int) -> None:
        for node, payload in self._early.pop(uid, ()):
            self._peer_says(node, payload)

    def _link_up(self, node: int) -> None:
        self._link_changed(node, is_up=True)

    def _link_down(self, node: int) -> None:
        # It will say again what counts, and may not be the same start of that node.
        for uid, said in list(self._early.items()):
            self._early[uid] = [(sender, payload) for sender, payload in said if sender != node]
        self._link_changed(node, is_up=False)

    def _link_changed(self, node: int, *, is_up: bool) -> None:
        for uid, ref in list(self._awake.items()):
            self._logs.link_changed(node, uid, is_up=is_up)
            tell(ref, PeerUp(node) if is_up else PeerDown(node))
