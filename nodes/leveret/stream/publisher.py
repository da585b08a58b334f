"""A publisher of a stream connection: it gathers published entries into chunks."""

from __future__ import annotations

from functools import partial
from itertools import accumulate, compress
from operator import lt
from typing import TYPE_CHECKING, Final

from leveret.broker.queues.replicated import machine, stream_commands
from leveret.broker.queues.replicated.chunks import entries_in
from leveret.consensus import Unknown

from . import codec
from .descriptions import PublisherSeen
from .frames import Code

if TYPE_CHECKING:
    from leveret.catalog.model import Queue

    from .frames import Publish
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
        self._gathered: Publish | None = None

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
        self._published += len(frame.ids) + len(frame.invalid)
        if frame.invalid:
            self._refuse(frame.invalid, Code.PRECONDITION_FAILED)
        gathered = self._gathered
        if (
            gathered is None
            or gathered.size_bytes + frame.size_bytes > self._host.chunk_bytes_max
            or len(gathered.ids) + len(frame.ids) > ENTRIES_MAX
            or bool(gathered.values) != bool(frame.values)
        ):
            self.submit()
            self._gathered = frame
            return
        gathered.ids += frame.ids
        gathered.entries += frame.entries
        gathered.values += frame.values
        gathered.messages += frame.messages
        gathered.size_bytes += frame.size_bytes

    def submit(self) -> None:
        """Append what was gathered to the stream."""
        frame, self._gathered = self._gathered, None
        if frame is None or not frame.ids:
            return
        if len(frame.ids) <= ENTRIES_MAX:
            self._append(frame.ids, frame.entries, frame.values, frame.messages)
            return
        has_batches = frame.messages > len(frame.ids)
        for start in range(0, len(frame.ids), ENTRIES_MAX):
            part = slice(start, start + ENTRIES_MAX)
            entries = frame.entries[part]
            messages = _messages_in(entries) if has_batches else len(entries)
            self._append(frame.ids[part], entries, frame.values[part], messages)

    def _append(
        self,
        ids: list[bytes],
        entries: list[bytes | memoryview],
        values: list[str | None],
        messages: int,
    ) -> None:
        confirmed = b"".join(ids)
        stored = partial(self._stored, confirmed, messages)
        self._host.count_published(messages)
        numbered = confirmed if self.reference else b""
        if self.reference and not all(map(lt, ids, ids[1:])):
            # The stream only drops duplicates at the start of a chunk.
            is_new = [*map(lt, accumulate(ids, max, initial=b""), ids)]
            numbered = b"".join(compress(ids, is_new))
            entries, values = [*compress(entries, is_new)], [*compress(values, is_new)]
            messages = _messages_in(entries)
        command = stream_commands.append(
            self.queue.uid, entries, messages, reference=self.reference, ids=numbered, values=values
        )
        self._host.submit(self.queue, command, stored, is_published=True)

    def _stored(self, ids: bytes, messages: int, reply: object) -> None:
        if self.is_deleted:
            return  # its number may belong to another publisher by now
        if reply == machine.OK or reply is Unknown.REPLY:
            self._confirmed += len(ids) // 8
            self._host.count_confirmed(messages)
            self._host.send_stored(self.queue, codec.confirm(self.number, ids))
        else:
            code = Code.NO_STREAM if reply == machine.GONE else Code.INTERNAL_ERROR
            self._refuse([ids[at : at + 8] for at in range(0, len(ids), 8)], code)

    def _refuse(self, ids: list[bytes], code: Code) -> None:
        self._errored += len(ids)
        self._host.send(codec.publish_error(self.number, ids, code))


def _messages_in(entries: list[bytes | memoryview]) -> int:
    return sum(count for _, _, count in entries_in(b"".join(entries)))
