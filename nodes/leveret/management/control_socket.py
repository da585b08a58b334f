"""The control socket: anyone who can open the node's data folder can send it requests.

A request is a JSON object in one line, `{"do": "cluster status", …}`. Its answer is one line,
`{"ok": …}` or `{"error": {"kind": …, "text": …, "remedy": …}}`. The number of connections, the
length of a line and all waits are limited.

The system allows about a hundred bytes for the path of a Unix socket, and data folders may be
deeper. On Linux the folder is then reached through its descriptor, elsewhere from the current
folder.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import trio

from leveret.management.operations.controls import ControlError, Controls, encode_error

log = logging.getLogger(__name__)

SOCKET_FILE: Final = "control.sock"
PATH_BYTES_MAX: Final = 100
"""Linux takes 107, macOS 103."""
CONNECTIONS_MAX: Final = 32
"""A further one is told so and closed."""
LINE_BYTES_MAX: Final = 1024 * 1024
"""Holds any one definition. A longer request is told so, and its connection is closed."""
RECEIVE_BYTES: Final = 64 * 1024
LINE_WITHIN_S: Final = 60.0
"""A connection on which no request is complete for so long is closed."""
SEND_WITHIN_S: Final = 5.0
"""A connection that does not take its answer for so long is closed."""
ACCEPT_PAUSE_S: Final = 0.5
"""Rest after an accept that failed for want of file descriptors or memory."""


class ControlServer:
    """Serves `controls` on the socket in a data folder, which this process holds."""

    def __init__(self, folder: Path, controls: Controls) -> None:
        self._folder = folder
        self._controls = controls
        self._connections = 0

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled; a node without its control socket still serves clients.

        An earlier process's socket is replaced; the file goes at the end.
        """
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as bound:
            try:
                self._bind(bound)
            except OSError as error:
                log.warning(
                    "cannot open the control socket, so `leveret ctl` cannot reach this node",
                    extra={"folder": str(self._folder), "reason": error.strerror or str(error)},
                )
                task_status.started()
                return
            listening = trio.socket.from_stdlib_socket(bound)
            try:
                task_status.started()
                await self._accept_forever(listening)
            finally:
                (self._folder / SOCKET_FILE).unlink(missing_ok=True)

    def _bind(self, bound: socket.socket) -> None:
        (self._folder / SOCKET_FILE).unlink(missing_ok=True)
        bound.setblocking(False)
        # Before it is bound, so that there is no moment at which others may connect (Linux);
        # and behind, for systems that heed only the file.
        os.fchmod(bound.fileno(), 0o600)
        with short_path(self._folder) as path:
            bound.bind(path)
        (self._folder / SOCKET_FILE).chmod(0o600)
        bound.listen(CONNECTIONS_MAX)

    async def _accept_forever(self, listening: trio.socket.SocketType) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                try:
                    client, _ = await listening.accept()
                except OSError as error:
                    if error.errno in _SCARCE:
                        log.warning(
                            "cannot accept a connection to the control socket",
                            extra={"reason": error.strerror},
                        )
                        await trio.sleep(ACCEPT_PAUSE_S)
                    continue
                nursery.start_soon(self._serve, client)

    async def _serve(self, client: trio.socket.SocketType) -> None:
        self._connections += 1
        try:
            with client:
                if self._connections > CONNECTIONS_MAX:
                    text = (
                        f"the node's control socket accepts at most {CONNECTIONS_MAX} connections"
                    )
                    error = ControlError(
                        "unavailable", text, remedy="close some connections, or try again later"
                    )
                    await _send(client, encode_error(error))
                else:
                    await self._converse(client)
        except OSError:
            return  # it is gone
        finally:
            self._connections -= 1

    async def _converse(self, client: trio.socket.SocketType) -> None:
        buffer = b""
        while True:
            with trio.move_on_after(LINE_WITHIN_S) as waiting:
                while b"\n" not in buffer and len(buffer) <= LINE_BYTES_MAX:
                    chunk = await client.recv(RECEIVE_BYTES)
                    if not chunk:
                        return
                    buffer += chunk
            if waiting.cancelled_caught:
                return
            line, end, rest = buffer.partition(b"\n")
            if len(line) > LINE_BYTES_MAX or not end:
                text = f"a request must be one line of at most {LINE_BYTES_MAX} bytes"
                await _send(client, encode_error(ControlError("malformed", text)))
                return
            buffer = rest
            if line.strip() and not await _send(client, await self._controls.answer(line)):
                return


async def _send(client: trio.socket.SocketType, line: bytes) -> bool:
    """Send a line; False if it was not taken in time."""
    view = memoryview(line + b"\n")
    with trio.move_on_after(SEND_WITHIN_S) as sending:
        while view:
            view = view[await client.send(view) :]
    return not sending.cancelled_caught


_SCARCE: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})


@contextlib.contextmanager
def short_path(folder: Path) -> Iterator[str]:
    """Give a path of the control socket in `folder` that can be bound and connected to.

    It is good only inside the context.

    Raises:
        OSError: there is no such folder, or none of its paths is short enough.
    """
    path = str(folder / SOCKET_FILE)
    if len(os.fsencode(path)) <= PATH_BYTES_MAX:
        yield path
        return
    if sys.platform == "linux":
        descriptor = os.open(folder, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            yield f"/proc/self/fd/{descriptor}/{SOCKET_FILE}"
        finally:
            os.close(descriptor)
        return
    relative = os.path.relpath(path)
    if len(os.fsencode(relative)) > PATH_BYTES_MAX:
        raise OSError(
            f"the path {path} is too long for a socket; choose a data folder with a shorter path"
        )
    yield relative
