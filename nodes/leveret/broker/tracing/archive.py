"""The recorded events that a node has in memory: its own, and copies from other nodes. Pure.

A node appends its events to a page, and compresses the page when it is full. If the pages take
more memory than they may, the oldest one is dropped.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from typing import Final, Literal, NamedTuple

import msgpack

PAGE_BYTES: Final = 64 * 1024
"""A page is full at this size, before it is compressed."""

Kind = Literal[
    "published",
    "refused",
    "unroutable",
    "delivered",
    "redelivered",
    "acknowledged",
    "processed",
    "requeued",
    "returned",
    "timed_out",
    "rejected",
    "dead_lettered",
    "dropped",
    "purged",
    "deleted",
    "moved",
]
"""requeued: a consumer gave the message back. returned: its channel closed."""


class Group(NamedTuple):
    """The same event for one or more messages. Later versions may add fields at the end."""

    serial: int
    """Counts the groups of the node that recorded it."""
    at_ms: int
    kind: Kind
    vhost: str
    queue: str
    user: str
    client: str
    details: Sequence[str]
    """Their meaning depends on the kind; see `Recorder`."""
    marks: Sequence[bytes]


class PageKey(NamedTuple):
    """Identifies a page in the whole cluster."""

    node: int
    """The node that writes it."""
    began_ms: int
    is_by_policy: bool
    """Such pages can't displace tasks and dead letters from their half of the memory."""


class Page(NamedTuple):
    """Packed groups, one after another."""

    last_ms: int
    size: int
    """Bytes before compression."""
    is_compressed: bool
    data: bytes | bytearray

    def octets(self) -> bytes | bytearray:
        """Return the packed groups."""
        return zlib.decompress(self.data) if self.is_compressed else self.data


def groups_in(octets: bytes | bytearray) -> Iterator[Group]:
    """Yield the groups of a page."""
    unpacker = msgpack.Unpacker(use_list=False)
    unpacker.feed(octets)
    for fields in unpacker:
        yield Group(*fields[: len(Group._fields)])


class Archive:
    """The pages of one node, within a fixed size."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self.pages: dict[PageKey, Page] = {}
        self._sizes = [0, 0]
        """Bytes in memory, by `is_by_policy`."""
        self.forgotten_ms = 0
        """The time of the newest event of a task or a dead letter that was dropped."""

    @property
    def size(self) -> int:
        """Bytes in memory."""
        return sum(self._sizes)

    def append(self, key: PageKey, last_ms: int, groups: bytes) -> int:
        """Add packed groups to a page; return its size."""
        page = self.pages.get(key) or Page(last_ms, 0, False, bytearray())
        if isinstance(page.data, bytearray):
            page.data.extend(groups)
            page = self.pages[key] = Page(last_ms, len(page.data), False, page.data)
            self._grow(key, len(groups))
        return page.size

    def compress(self, key: PageKey) -> None:
        """Compress a page that is full, unless it was dropped."""
        page = self.pages.get(key)
        if page is not None:
            self.put(key, Page(page.last_ms, page.size, True, zlib.compress(page.data, 1)))

    def put(self, key: PageKey, page: Page) -> None:
        """Keep a whole page, unless this node already has more of it."""
        known = self.pages.get(key)
        if known is None or known.size <= page.size:
            data = page.data if page.is_compressed else bytearray(page.data)
            self.pages[key] = page._replace(data=data)
            self._grow(key, len(data) - (0 if known is None else len(known.data)))

    def _grow(self, key: PageKey, size: int) -> None:
        self._sizes[key.is_by_policy] += size
        while self.size > self._size_max:
            is_by_policy = self._sizes[True] > self._sizes[False]
            last_ms, oldest = min(
                (page.last_ms, one)
                for one, page in self.pages.items()
                if one.is_by_policy == is_by_policy
            )
            self._sizes[is_by_policy] -= len(self.pages.pop(oldest).data)
            if not is_by_policy:
                self.forgotten_ms = max(self.forgotten_ms, last_ms)
