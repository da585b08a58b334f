"""A publisher of a stream connection: it gathers published entries into chunks."""

from __future__ import annotations

from functools import partial
from itertools import accumulate, compress, islice
from operator import itemgetter, lt
from struct import unpack
from typing import TYPE_CHECKING, Final

from leveret.broker.queues.replicated import machine, stream_commands
from leveret.broker.queues.replicated.chunks import entries_in
from leveret.consensus import Unknown

from . import codec
from .codec import ID_BYTES
from .descriptions import PublisherSeen
from .frames import Code, Publish

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from leveret.catalog.model import Queue

    from .seams import Host

ENTRIES_MAX: Final = 4_096
"""In one chunk. Clients handle a chunk as a whole, and their credit counts chunks."""


class Publisher:
    """See the module. All frames that the connection handles in one batch become one chunk."""

    def __init__(self, host: Host, number: int, reference: str, queue: Queue) -> None:
        self._host = host
        self.number = number
        self.reference = reference
        self.queue = queue
        self.is_deleted = False
        self._published = self._confirmed = self._errored = 0
        self._gathered: list[Publish] = []
        self._gathered_bytes = self._gathered_entries = 0

    def describe(self) -> PublisherSeen:
        """Return what operators see."""
        return PublisherSeen(
            stream=self.queue.name,
            publisher_id=self.number,
            reference=self.reference,
            published=self._published,
            confirmed=self._confirmed,
            errored=self._errored,
        )

    def publish(self, frame: Publish) -> None:
        """Add a frame to the next chunk."""
        self._published += (len(frame.ids) + len(frame.invalid)) // ID_BYTES
        if frame.invalid:
            self._refuse(frame.invalid, Code.PRECONDITION_FAILED)
        if len(frame.ids) > ENTRIES_MAX * ID_BYTES:
            for part in _split(frame, ENTRIES_MAX):
                self._gather(part)
        elif frame.ids:
            self._gather(frame)

    def _gather(self, frame: Publish) -> None:
        entries = len(frame.ids) // ID_BYTES
        if self._gathered and (
            self._gathered_bytes + frame.size_bytes > self._host.chunk_bytes_max
            or self._gathered_entries + entries > ENTRIES_MAX
            or bool(self._gathered[0].values) != bool(frame.values)
        ):
            self.submit()
        self._gathered.append(frame)
        self._gathered_bytes += frame.size_bytes
        self._gathered_entries += entries

    def submit(self) -> None:
        """Append what was gathered to the stream."""
        gathered, self._gathered = self._gathered, []
        self._gathered_bytes = self._gathered_entries = 0
        if not gathered:
            return
        ids = b"".join([frame.ids for frame in gathered])
        messages = sum([frame.messages for frame in gathered])
        stored = partial(self._stored, ids, messages)
        self._host.count_published(messages)
        if self.reference:
            numbers = unpack(f">{len(ids) // ID_BYTES}Q", ids)
            if not all(map(lt, numbers, numbers[1:])):
                # The stream only drops duplicates at the start of a chunk.
                is_new = map(lt, accumulate(numbers, max, initial=-1), numbers)
                new = _joined([*compress(_split(_joined(gathered), 1), is_new)])
                gathered, ids, messages = [new], new.ids, new.messages
        parts = [frame.entries for frame in gathered]
        command = stream_commands.append(
            self.queue.uid,
            parts,
            entries=len(ids) // ID_BYTES,
            messages=messages,
            crc=codec.checksum(parts),
            reference=self.reference,
            ids=ids if self.reference else b"",
            values=[value for frame in gathered for value in frame.values],
            sender=self._host.rights.impersonates() or self._host.user.encode(),
        )
        self._host.submit(self.queue, command, stored, is_published=True)

    def _stored(self, ids: bytes, messages: int, reply: object) -> None:
        if self.is_deleted:
            return  # its number may belong to another publisher by now
        if reply == machine.OK or reply is Unknown.REPLY:
            self._confirmed += len(ids) // ID_BYTES
            self._host.count_confirmed(messages)
            self._host.send_stored(self.queue, codec.confirm(self.number, ids))
        else:
            self._refuse(ids, Code.NO_STREAM if reply == machine.GONE else Code.INTERNAL_ERROR)

    def _refuse(self, ids: bytes, code: Code) -> None:
        self._errored += len(ids) // ID_BYTES
        self._host.send(codec.publish_error(self.number, ids, code))


def _split(frame: Publish, count: int) -> Iterator[Publish]:
    """Yield frames that each have up to `count` of the entries of `frame`."""
    entries, first = entries_in(frame.entries), 0
    while part := list(islice(entries, count)):
        stop = first + len(part)
        ids, data = (
            frame.ids[first * ID_BYTES : stop * ID_BYTES],
            frame.entries[part[0][0] : part[-1][1]],
        )
        messages, values = sum(map(itemgetter(2), part)), frame.values[first:stop]
        yield Publish(frame.publisher, ids, data, messages, values, b"", len(ids) + len(data))
        first = stop


def _joined(parts: Sequence[Publish]) -> Publish:
    """Return one frame with the entries of several."""
    return Publish(
        parts[0].publisher,
        b"".join(part.ids for part in parts),
        b"".join(part.entries for part in parts),
        sum(part.messages for part in parts),
        [value for part in parts for value in part.values],
        b"",
        sum(part.size_bytes for part in parts),
    )
