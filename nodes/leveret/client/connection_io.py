"""The part of a trio connection that its channels use to write and to wait."""

from __future__ import annotations

import threading  # noqa: TID251 - tasks run in threads, and tell their results by this client

import trio

from .base_connection import OUTPUT_BYTES_MAX, BaseConnection
from .core.channel import ChannelCore
from .core.connection import ConnectionCore, State
from .core.outcome import Outcome
from .reconnect import ReconnectPolicy
from .sockets import Stream, TcpStream
from .waiting import ParkingSpot, wait_for, wrong_thread_error


class ConnectionIO(BaseConnection):
    """The base class of `Connection` with the write and wait operations that channels use."""

    def __init__(self, core: ConnectionCore, reconnect_policy: ReconnectPolicy) -> None:
        super().__init__(core, reconnect_policy)
        self._trio_token: trio.lowlevel.TrioToken | None = None
        self._writer_wakeup = ParkingSpot()
        self._reader_wakeup = ParkingSpot()
        self._drain_waiters: list[Outcome[None]] = []
        self._stream: Stream | None = None
        self._send_lock = threading.Lock()
        """Held while writing to the stream, by the event loop or by a thread in `_send_now`."""
        self._unsent = b""
        """The bytes that `_send_now` couldn't write because the socket took only part of its
        frames."""

    def _check_thread(self) -> None:
        """Raise Misuse if called outside the connection's own trio run."""
        try:
            is_ours = trio.lowlevel.current_trio_token() is self._trio_token
        except RuntimeError:
            is_ours = False
        if not is_ours:
            raise wrong_thread_error()

    def _wake_writer(self) -> None:
        """Wake the writer task, because there is output to send."""
        self._check_thread()
        self._writer_wakeup.wake()

    def _send_now(self, channel: ChannelCore, frames: bytes) -> bool:
        """Send frames ahead of buffered output, from any thread. Return False if it would block."""
        if not self._send_lock.acquire(blocking=False):
            return False
        try:
            # Read `_stream` before checking the channel. Otherwise a reconnect in between could
            # pair an open channel with the old stream.
            stream = self._stream
            if not isinstance(stream, TcpStream) or self._unsent or not channel.is_open:
                return False  # TLS state may only be used by the event loop
            sent = stream.send_now(frames)
            if 0 < sent < len(frames):
                self._unsent = frames[sent:]
                assert self._trio_token is not None
                self._trio_token.run_sync_soon(self._writer_wakeup.wake)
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
            await wait_for(self._core.ready)

    async def _wait_unblocked(self) -> None:
        """Wait until the broker stops blocking publishers."""
        while self._core.blocked is not None:
            outcome: Outcome[None] = Outcome()
            self._core.unblock_waiters.append(outcome)
            await wait_for(outcome)

    async def _wait_drained(self) -> None:
        """Wait for the output to be written, if it exceeds `OUTPUT_BYTES_MAX`."""
        if self._core.wire.output_bytes < OUTPUT_BYTES_MAX:
            await trio.lowlevel.checkpoint_if_cancelled()
            return
        outcome: Outcome[None] = Outcome()
        self._drain_waiters.append(outcome)
        await wait_for(outcome)

    def _resume_reading(self) -> None:
        """Wake the reader, which was paused because a consumer's buffer was full."""
        self._reader_wakeup.wake()
