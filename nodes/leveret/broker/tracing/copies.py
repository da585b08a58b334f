"""Keeps each node's events on a second node, so that they outlive the node that recorded them.

Nodes use the channel `trace`, which older versions ignore:

    ("hello", pages, queues)        on each new link: the keys and sizes of the sender's pages,
                                    and the queues that are known to have tasks or dead letters
    ("queue", uid)                  one more of these queues
    ("events", key, last_ms, data)  groups to append to a page
    ("page", key, *page)            a whole page

A node sends events only to a node that has said hello. Nobody waits for a copy.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

import trio

from leveret.catalog.model import Model
from leveret.transport import NodeId, Peers

from .archive import PAGE_BYTES, Archive, Page, PageKey

CHANNEL: Final = "trace"
PAUSE_S: Final = 0.005
"""Between two pages that another node lacks, so that they don't delay messages."""


class Copies:
    """Writes this node's pages, and exchanges pages with other nodes."""

    def __init__(
        self,
        archive: Archive,
        *,
        node: int,
        links: Peers,
        model: Model,
        queues: Collection[int],
        heard_of: Callable[[int], None],
    ) -> None:
        """queues: those with tasks or dead letters. heard_of: gets those of other nodes."""
        self._archive = archive
        self._node = node
        self._links = links
        self._model = model
        self._queues = queues
        self._heard_of = heard_of
        self._open: dict[tuple[str, bool], PageKey] = {}
        """The pages that this node appends to, by virtual host and `is_by_policy`."""
        self._began_ms = 0
        self._peers: dict[NodeId, dict[PageKey, int]] = {}
        """The nodes that said hello, with the sizes of the pages that they are known to have."""
        self._keeper: NodeId | None = None
        """The node that gets this node's events."""
        self._owed: dict[tuple[NodeId, PageKey], None] = {}
        self._is_owing = trio.Event()
        links.on_message(CHANNEL, self._heard)
        links.on_up(self._greet)
        links.on_down(self._lost)

    def write(self, groups: bytes, now_ms: int, vhost: str, *, is_by_policy: bool) -> None:
        """Keep packed groups here and on the second node."""
        self._choose_keeper()
        key = self._open.get((vhost, is_by_policy))
        if key is None:
            self._began_ms = max(now_ms, self._began_ms + 1)
            key = self._open[vhost, is_by_policy] = PageKey(
                self._node, self._began_ms, is_by_policy
            )
        if self._archive.append(key, now_ms, groups) >= PAGE_BYTES:
            del self._open[vhost, is_by_policy]
            self._archive.compress(key)
            if self._keeper is not None and not self._send_page(self._keeper, key):
                self._owe(self._keeper, [key])
        elif self._keeper is not None and not self._links.congested(self._keeper):
            # If it is congested, the other node gets these events with the full page.
            self._links.send(self._keeper, CHANNEL, ("events", tuple(key), now_ms, groups))

    def forget(self, vhost: str) -> None:
        """Stop appending to the pages of a virtual host that was deleted."""
        for is_by_policy in (False, True):
            self._open.pop((vhost, is_by_policy), None)

    def announce(self, uid: int) -> None:
        """Notify the other nodes that a queue has tasks or dead letters."""
        for node in self._peers:
            self._links.send(node, CHANNEL, ("queue", uid))

    async def run(self) -> None:
        """Send other nodes the pages that they lack, until cancelled."""
        while True:
            await self._is_owing.wait()
            self._is_owing = trio.Event()
            while self._owed:
                node, key = owed = next(reversed(self._owed))
                if node not in self._peers or self._send_page(node, key):
                    self._owed.pop(owed, None)
                await trio.sleep(PAUSE_S)

    def _send_page(self, node: NodeId, key: PageKey) -> bool:
        """Send a page, if this node still has it. Return False if the link is too busy."""
        page = self._archive.pages.get(key)
        if page is not None:
            if self._links.congested(node):
                return False
            self._peers[node][key] = page.size
            self._links.send(node, CHANNEL, ("page", tuple(key), *page[:3], bytes(page.data)))
        if len(self._peers.get(node, ())) > 2 * len(self._archive.pages):
            has = self._peers[node]
            self._peers[node] = {one: has[one] for one in has.keys() & self._archive.pages.keys()}
        return True

    def _pages_of(self, writer: int) -> list[PageKey]:
        return [key for key in self._archive.pages if key.node == writer]

    def _owe(self, node: NodeId | None, keys: Iterable[PageKey]) -> None:
        """Plan to send `node` those of these pages that it lacks."""
        for key in keys:
            page = self._archive.pages.get(key)
            if node is not None and page is not None and self._peers[node].get(key, 0) < page.size:
                self._owed[node, key] = None
                self._is_owing.set()

    def _choose_keeper(self) -> None:
        """Choose the next node by number, if possible in another zone or on another machine."""
        here = self._model.location(self._node)

        def rank(node: NodeId) -> tuple[bool, bool, bool, int]:
            there = self._model.location(node)
            if here is None or there is None:
                return False, False, node < self._node, node
            is_same_host = bool(here.host) and here.host == there.host
            return (
                is_same_host,
                bool(here.zone) and here.zone == there.zone,
                node < self._node,
                node,
            )

        keeper = min(self._peers, key=rank, default=None)
        if keeper != self._keeper:
            self._keeper = keeper
            self._owe(keeper, self._pages_of(self._node))

    def _greet(self, node: NodeId) -> None:
        pages = [(*key, page.size) for key, page in self._archive.pages.items()]
        self._links.send(node, CHANNEL, ("hello", pages, list(self._queues)))

    def _lost(self, node: NodeId) -> None:
        self._peers.pop(node, None)
        self._choose_keeper()

    def _heard(self, node: NodeId, payload: object) -> None:
        match payload:
            case ("events", (int(writer), int(began), bool(by_policy)), int(last_ms), bytes(data)):
                self._archive.append(PageKey(writer, began, by_policy), last_ms, data)
            case ("page", tuple(key), int(last_ms), int(size), bool(is_compressed), bytes(data)):
                self._archive.put(PageKey(*key), Page(last_ms, size, is_compressed, data))
                if key[0] == self._node and self._keeper != node:
                    self._owe(self._keeper, [PageKey(*key)])  # from before this node restarted
            case ("queue", int(uid)):
                self._heard_of(uid)
            case ("hello", tuple(pages), tuple(queues)):
                self._peers[node] = {PageKey(*page[:3]): page[3] for page in pages}
                for uid in queues:
                    self._heard_of(uid)
                self._choose_keeper()
                self._owe(node, self._pages_of(node))  # it may have restarted
