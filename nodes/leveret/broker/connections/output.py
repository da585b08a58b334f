"""Writes output to one client, holding back what must wait for a disk sync."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeAlias

import trio

from leveret.actors import current_turn
from leveret.storage import SyncBarrier

from .sockets import DISCONNECT_ERRORS, ByteStream, TcpStream, TlsStream

Output: TypeAlias = list[bytes | memoryview]
"""Encoded frames, or parts of them."""

UNJOINED_PART_BYTES_MIN: Final = 4096
"""Output whose parts average this size is written without being joined, which would copy it."""
UNJOINED_PARTS_MAX: Final = 1024
"""The number of buffers that one system call accepts (IOV_MAX)."""
_NO_CHANNELS: Final[frozenset[int]] = frozenset()


class SocketWriter:
    """Writes output to a client, without waiting if possible.

    is_broken: the client has disconnected or was aborted, so nothing more is sent.
    """

    def __init__(self, stream: ByteStream) -> None:
        self.is_broken = False
        self._stream = stream
        self._tcp = stream if isinstance(stream, TcpStream) and stream.descriptor else None
        self._send_scope: trio.CancelScope | None = None

    def send_now(self, output: Output, size_bytes: int) -> bytes | memoryview:
        """Send `output`, whose size is `size_bytes`, without blocking. Return the unsent rest.

        If the client has disconnected, discard the output.
        """
        try:
            if (
                size_bytes >= UNJOINED_PART_BYTES_MIN * len(output)
                and 1 < len(output) <= UNJOINED_PARTS_MAX
                and self._tcp is not None
            ):
                return _join_from(output, self._tcp.send_now(*output))
            data = b"".join(output)
            sent = self._stream.send_now(data)
        except DISCONNECT_ERRORS:
            self.is_broken = True
            return b""
        if sent == size_bytes:
            return b""
        return memoryview(data)[sent:] if sent else data

    def send_rest(
        self, rest: bytes | memoryview, may_send: Callable[[], Awaitable[bool]] | None = None
    ) -> Coroutine[Any, Any, None]:
        """Return a coroutine that sends what `send_now` couldn't.

        may_send: asked before each write. If it refuses, the connection counts as broken.
        """
        # Create the scope now, because `abort` may be called before the coroutine starts.
        self._send_scope = trio.CancelScope()
        return self._send_rest(memoryview(rest), may_send, self._send_scope)

    async def _send_rest(
        self,
        data: memoryview,
        may_send: Callable[[], Awaitable[bool]] | None,
        scope: trio.CancelScope,
    ) -> None:
        stream = self._stream
        try:
            with scope:
                while data and (may_send is None or await may_send()):
                    if may_send is None or not isinstance(stream, TcpStream | TlsStream):
                        await stream.send_all(data)
                        return
                    if data := data[stream.send_now(data) :]:
                        await stream.wait_writable()
                self.is_broken |= bool(data)
        except DISCONNECT_ERRORS:
            self.is_broken = True
        self.is_broken |= scope.cancelled_caught

    def abort(self) -> None:
        """Cancel a send that is waiting for the client to read."""
        if self._send_scope is not None:
            self._send_scope.cancel()


def _join_from(output: Output, offset: int) -> bytes:
    """Return the bytes of `output` from `offset` on."""
    for position, part in enumerate(output):
        if offset < len(part):
            return b"".join((memoryview(part)[offset:], *output[position + 1 :]))
        offset -= len(part)
    return b""


class PendingOutput:
    """Output that is held until the journal records that it depends on are on disk.

    Output of other channels may overtake it, because AMQP guarantees order only within a channel.
    """

    def __init__(self, sync_barrier: SyncBarrier, on_synced: Callable[[], None]) -> None:
        self.sync_barrier = sync_barrier
        self._on_synced = on_synced
        self._turn = current_turn()
        self.held_chunks: list[tuple[int, Output]] = []
        """The held output, as pairs of (number of the journal record that it waits for, data)."""
        self._held_channels = _NO_CHANNELS
        """The channels that have held output. 0 stands for the whole connection."""
        self.is_waiting_for_sync = False
        """Whether the `on_synced` callback is registered with the sync barrier."""

    def submit(
        self, data: Output, channels: set[int], *, needs_sync: bool, has_priority: bool
    ) -> Output:
        """Return the output that can be sent now, and hold the rest.

        channels: the channels that `data` belongs to. Empty or 0 means the whole connection.
        has_priority: after the sync, release this output before that of other connections.
        """
        passed: Output = []
        if self.held_chunks:
            passed = self.take_ready()
        else:
            # One system call tells all connections of this turn whether the sync has ended.
            self._turn.call_at_end(self.sync_barrier.poll_sync)
        held = self._held_channels
        must_follow = held and (
            not channels or 0 in channels or 0 in held or not held.isdisjoint(channels)
        )
        if not data or not (must_follow or (needs_sync and self.sync_barrier.is_closed)):
            return passed + data
        self.held_chunks.append((self.sync_barrier.written_count, data))
        self._held_channels = held.union(channels or (0,))
        if not self.is_waiting_for_sync and self.sync_barrier.is_closed:
            self.is_waiting_for_sync = True
            self.sync_barrier.call_when_durable(self._on_synced, before_others=has_priority)
        return passed

    def take_ready(self) -> Output:
        """Remove and return the held output whose records are now durable."""
        data: Output = []
        ready_count = 0
        for record_number, chunk in self.held_chunks:
            if record_number > self.sync_barrier.durable_count:
                break
            data += chunk
            ready_count += 1
        del self.held_chunks[:ready_count]
        if not self.held_chunks:
            self._held_channels = _NO_CHANNELS
        elif not self.is_waiting_for_sync and self.sync_barrier.is_closed:
            self.is_waiting_for_sync = True
            self.sync_barrier.call_when_durable(self._on_synced)
        return data

    def close(self) -> None:
        """Forget the connection, whose actor has stopped."""
        self._on_synced = lambda: None

    def put_back(self, data: bytes | memoryview) -> None:
        """Put output that the socket didn't accept back at the front."""
        self.held_chunks.insert(0, (0, [data]))
        self._held_channels |= {0}
