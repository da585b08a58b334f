"""The part of an async connection that its channels use to write and to wait."""

from __future__ import annotations

import threading  # noqa: TID251 - tasks run in threads, and tell their results by this client

from .base_connection import OUTPUT_BYTES_MAX, BaseConnection
from .core.channel import ChannelCore
from .core.connection import ConnectionCore, State
from .core.outcome import Outcome
from .loops import Loop
from .reconnect import ReconnectPolicy
from .sockets import Stream


class ConnectionIO(BaseConnection):
    """The base class of `Connection` with the write and wait operations that channels use."""

    _loop: Loop
    """The event loop in which the connection was opened."""

    def __init__(self, core: ConnectionCore, reconnect_policy: ReconnectPolicy) -> None:
        super().__init__(core, reconnect_policy)
        self._drained: Outcome[None] | None = None
        """Completes when the output has been written. None if nobody waits for that."""
        self._stream: Stream | None = None
        self._send_lock = threading.Lock()
        """Held while writing to the stream, by the event loop or by a thread in `_send_now`."""
        self._unsent = b""
        """The bytes that `_send_now` couldn't write because the socket took only part of its
        frames."""

    def _bind_to_loop(self, loop: Loop) -> None:
        self._loop = loop
        self._writer_wakeup = loop.parking_spot()
        self._reader_wakeup = loop.parking_spot()

    def _wake_writer(self) -> None:
        """Wake the writer task, because there is output to send."""
        self._loop.check_thread()
        self._writer_wakeup.wake()

    def _send_now(self, channel: ChannelCore, frames: bytes) -> bool:
        """Send frames ahead of buffered output, from any thread. Return False if it would block."""
        if not self._send_lock.acquire(blocking=False):
            return False
        try:
            # Read `_stream` before checking the channel. Otherwise a reconnect in between could
            # pair an open channel with the old stream.
            send_now = getattr(self._stream, "send_now", None)
            if send_now is None or self._unsent or not channel.is_open:
                return False  # TLS state may only be used by the event loop
            sent: int = send_now(frames)
            if 0 < sent < len(frames):
                self._unsent = frames[sent:]
                self._loop.call_soon_threadsafe(self._writer_wakeup.wake)
            return sent > 0
        finally:
            self._send_lock.release()

    async def _wait_ready(self) -> None:
        """Wait until the connection is ready.

        Raises:
            ClientError: the connection is closed.
        """
        while self._core.state is not State.READY:
            self._core.check_open()
            await self._loop.wait_for(self._core.ready)

    async def _wait_unblocked(self) -> None:
        """Wait until the broker stops blocking publishers."""
        while self._core.blocked is not None:
            # All tasks share one outcome, so that those that give up leave nothing behind.
            if not self._core.unblock_waiters:
                self._core.unblock_waiters.append(Outcome())
            await self._loop.wait_for(self._core.unblock_waiters[0])

    async def _wait_drained(self) -> None:
        """Wait for the output to be written, if it exceeds `OUTPUT_BYTES_MAX`."""
        if self._core.wire.output_bytes < OUTPUT_BYTES_MAX:
            await self._loop.checkpoint_if_cancelled()
            return
        self._drained = self._drained or Outcome()
        await self._loop.wait_for(self._drained)

    def _resume_reading(self) -> None:
        """Wake the reader, which was paused because a consumer's buffer was full."""
        self._reader_wakeup.wake()
