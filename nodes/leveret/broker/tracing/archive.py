"""The recorded events that a node has in memory: its own, and copies from other nodes. Pure.

A node appends the events of each virtual host to a page, and compresses the page when it is full.
If the pages take more memory than they may, the virtual host that has the most loses its oldest.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final, Literal, NamedTuple

import msgpack

PAGE_BYTES: Final = 64 * 1024
"""A page is full at this size, before it is compressed."""
_HEAD_BYTES: Final = 2048
"""Enough of a page, compressed or not, to contain the name of its virtual host."""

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


def _vhost_of(page: Page) -> str:
    """Return whose page it is. Pages of older versions are mixed; they go by their first event."""
    try:
        head = page.data[:_HEAD_BYTES]
        unpacker = msgpack.Unpacker()
        unpacker.feed(
            zlib.decompressobj().decompress(head, _HEAD_BYTES) if page.is_compressed else head
        )
        unpacker.read_array_header()
        for _ in range(Group._fields.index("vhost")):
            unpacker.skip()
        return str(unpacker.unpack())
    except (zlib.error, ValueError, msgpack.UnpackException):
        return ""  # a form that this version doesn't know


class Archive:
    """The pages of one node, within a fixed size."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self.pages: dict[PageKey, Page] = {}
        self._sizes = [0, 0]
        """Bytes in memory, by `is_by_policy`."""
        self.vhosts: dict[PageKey, str] = {}
        """The virtual host of each page."""
        self.forgotten_ms: dict[str, int] = {}
        """By virtual host: the time of the newest dropped event of a task or a dead letter."""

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
        if key not in self.vhosts:
            self.vhosts[key] = _vhost_of(self.pages[key])
        self._sizes[key.is_by_policy] += size
        while self.size > self._size_max:
            self._drop_page(is_by_policy=self._sizes[True] > self._sizes[False])

    def _drop_page(self, *, is_by_policy: bool) -> None:
        """Drop the oldest page of the virtual host that uses the most memory."""
        pages = [
            (key, page) for key, page in self.pages.items() if key.is_by_policy == is_by_policy
        ]
        used = Counter[str]()
        for key, page in pages:
            used[self.vhosts[key]] += len(page.data)
        [(vhost, _)] = used.most_common(1)
        last_ms, oldest = min(
            (page.last_ms, key) for key, page in pages if self.vhosts[key] == vhost
        )
        del self.vhosts[oldest]
        self._sizes[is_by_policy] -= len(self.pages.pop(oldest).data)
        if not is_by_policy:
            self.forgotten_ms[vhost] = max(self.forgotten_ms.get(vhost, 0), last_ms)
