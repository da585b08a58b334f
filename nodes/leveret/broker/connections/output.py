"""Writes output to one client, holding back what must wait for a disk sync."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

import trio

from leveret.storage import SyncBarrier

from .sockets import DISCONNECT_ERRORS, ByteStream


class SocketWriter:
    """Writes one buffer at a time to a client, without waiting if possible.

    is_broken: the client has disconnected or was aborted, so nothing more is sent.
    """

    def __init__(self, stream: ByteStream) -> None:
        self.is_broken = False
        self._stream = stream
        self._send_scope = trio.CancelScope()

    def send(self, data: bytes) -> Coroutine[Any, Any, None] | None:
        """Send `data`. If the socket would block, return a coroutine that sends the rest."""
        sent = self.send_now(data)
        if sent == len(data):
            return None
        # Create the scope now, because `abort` may be called before the coroutine starts.
        self._send_scope = trio.CancelScope()
        return self._send_rest(memoryview(data)[sent:])

    def send_now(self, data: bytes) -> int:
        """Send without blocking, and return the number of bytes sent.

        If the client has disconnected, discard the data and report it as sent.
        """
        try:
            return self._stream.send_now(data)
        except DISCONNECT_ERRORS:
            self.is_broken = True
            return len(data)

    async def _send_rest(self, data: memoryview) -> None:
        try:
            with self._send_scope:
                await self._stream.send_all(data)
        except DISCONNECT_ERRORS:
            self.is_broken = True
        self.is_broken |= self._send_scope.cancelled_caught

    def abort(self) -> None:
        """Cancel a send that is waiting for the client to read."""
        self._send_scope.cancel()


class PendingOutput:
    """Output that is held until the journal records that it depends on are on disk.

    Output of other channels may overtake it, because AMQP guarantees order only within a channel.
    """

    def __init__(self, sync_barrier: SyncBarrier, on_synced: Callable[[], None]) -> None:
        self.sync_barrier = sync_barrier
        self._on_synced = on_synced
        self.held_chunks: deque[tuple[int, bytes]] = deque()
        """The held output, as pairs of (number of the journal record that it waits for, data)."""
        self._held_channels: set[int] = set()
        """The channels that have held output. 0 stands for the whole connection."""
        self.is_waiting_for_sync = False
        """Whether the `on_synced` callback is registered with the sync barrier."""

    def submit(
        self, data: bytes, channels: set[int], *, needs_sync: bool, has_priority: bool
    ) -> bytes:
        """Return the output that can be sent now, and hold the rest.

        channels: the channels that `data` belongs to. Empty or 0 means the whole connection.
        has_priority: after the sync, release this output before that of other connections.
        """
        passed = b""
        if self.held_chunks:
            passed = self.take_ready()
        else:
            self.sync_barrier.poll_sync()
        held = self._held_channels
        must_follow = held and (
            not channels or 0 in channels or 0 in held or not held.isdisjoint(channels)
        )
        if not data or not (must_follow or (needs_sync and self.sync_barrier.is_closed)):
            return passed + data
        self.held_chunks.append((self.sync_barrier.written_count, data))
        held |= channels or {0}
        if not self.is_waiting_for_sync and self.sync_barrier.is_closed:
            self.is_waiting_for_sync = True
            self.sync_barrier.call_when_durable(self._on_synced, before_others=has_priority)
        return passed

    def take_ready(self) -> bytes:
        """Remove and return the held output whose records are now durable."""
        data = []
        while self.held_chunks and self.held_chunks[0][0] <= self.sync_barrier.durable_count:
            data.append(self.held_chunks.popleft()[1])
        if not self.held_chunks:
            self._held_channels.clear()
        elif not self.is_waiting_for_sync and self.sync_barrier.is_closed:
            self.is_waiting_for_sync = True
            self.sync_barrier.call_when_durable(self._on_synced)
        return b"".join(data)

    def put_back(self, data: bytes) -> None:
        """Put output that the socket didn't accept back at the front."""
        self.held_chunks.appendleft((0, data))
        self._held_channels.add(0)
