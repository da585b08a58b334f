"""A publisher of a stream connection: it gathers published entries into chunks."""

from __future__ import annotations

from functools import partial
from operator import lt
from typing import TYPE_CHECKING

from leveret.broker.queues.replicated import machine, stream_commands
from leveret.broker.queues.replicated.chunks import ENTRIES_MAX, entries_in
from leveret.consensus import Unknown

from . import codec
from .frames import Code

if TYPE_CHECKING:
    from leveret.catalog.model import Queue

    from .frames import Publish
    from .seams import Host


class Publisher:
    """See the module. All frames that the connection handles in one batch become one chunk."""

    def __init__(self, host: Host, number: int, reference: str, queue: Queue) -> None:
        self._host = host
        self.number = number
        self.reference = reference
        self.queue = queue
        self.is_deleted = False
        self.published = self.confirmed = self.errored = 0
        """Entries, for operators."""
        self._gathered: Publish | None = None

    def publish(self, frame: Publish) -> None:
        """Add a frame to the next chunk."""
        self.published += len(frame.ids) + len(frame.invalid)
        if frame.invalid:
            self._refuse(frame.invalid, Code.PRECONDITION_FAILED)
        gathered = self._gathered
        if (
            gathered is None
            or gathered.size_bytes + frame.size_bytes > self._host.chunk_bytes_max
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
        ids = frame.ids
        if len(ids) <= ENTRIES_MAX and (not self.reference or all(map(lt, ids, ids[1:]))):
            self._append(ids, frame.entries, frame.messages, frame.values, confirms=ids)
            return
        # Rare: too many entries for one chunk, or duplicates within the frame.
        highest = b""
        for start in range(0, len(ids), ENTRIES_MAX):
            places = []
            for place in range(start, min(start + ENTRIES_MAX, len(ids))):
                # A chunk is never empty: if its first entry is a duplicate, the stream drops it.
                if not self.reference or ids[place] > highest or place == start:
                    highest = max(highest, ids[place])
                    places.append(place)
            entries = [frame.entries[place] for place in places]
            self._append(
                [ids[place] for place in places],
                entries,
                sum(count for _, _, count in entries_in(b"".join(entries))),
                frame.values and [frame.values[place] for place in places],
                confirms=ids[start : start + ENTRIES_MAX],
            )

    def _append(
        self,
        ids: list[bytes],
        entries: list[bytes],
        messages: int,
        values: list[str | None],
        *,
        confirms: list[bytes],
    ) -> None:
        joined = b"".join(confirms)
        numbered = b"" if not self.reference else joined if ids is confirms else b"".join(ids)
        command = stream_commands.append(
            self.queue.uid, entries, messages, reference=self.reference, ids=numbered, values=values
        )
        self._host.count_published(messages)
        self._host.submit(
            self.queue, command, partial(self._stored, joined, messages), is_published=True
        )

    def _stored(self, ids: bytes, messages: int, reply: object) -> None:
        if self.is_deleted:
            return  # its number may belong to another publisher by now
        if reply == machine.OK or reply is Unknown.REPLY:
            self.confirmed += len(ids) // 8
            self._host.count_confirmed(messages)
            self._host.send_stored(self.queue, codec.confirm(self.number, ids))
        else:
            code = Code.NO_STREAM if reply == machine.GONE else Code.INTERNAL_ERROR
            self._refuse([ids[at : at + 8] for at in range(0, len(ids), 8)], code)

    def _refuse(self, ids: list[bytes], code: Code) -> None:
        self.errored += len(ids)
        self._host.send(codec.publish_error(self.number, ids, code))
