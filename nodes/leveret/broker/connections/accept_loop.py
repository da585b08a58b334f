"""Accepts client connections, and paces the start of their handshakes.

All pending connections are accepted at once, so they count against the node's limits and none waits
in the kernel's backlog. A few handshakes then start per event loop iteration, newest first. So a
burst of unauthenticated clients delays neither existing connections nor a later valid login.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
from typing import TYPE_CHECKING, Final

import trio

if TYPE_CHECKING:
    from collections.abc import Callable

    AcceptCallback = Callable[[trio.socket.SocketType, tuple[str, int], trio.Event], None]
    """Called with a new socket, its address, and an event that is set when its handshake may
    start."""

log = logging.getLogger(__name__)

HANDSHAKES_PER_ITERATION_MAX: Final = 8
"""The maximum number of handshakes that start in one event loop iteration.

Each handshake takes a millisecond or two of the event loop's time."""
ACCEPTS_PER_ITERATION_MAX: Final = 128
RETRY_DELAY_S: Final = 0.1
"""The pause after an accept fails for lack of file descriptors or memory."""
_OUT_OF_RESOURCES_ERRNOS: Final = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}
)


async def accept_connections(
    listening_socket: trio.socket.SocketType, on_accept: AcceptCallback
) -> None:
    """Pass each new connection to `on_accept`, until the listening socket is closed."""
    waiting: list[trio.Event] = []

    def register(client: trio.socket.SocketType, address: tuple[str, int]) -> None:
        may_start = trio.Event()
        waiting.append(may_start)
        on_accept(client, address, may_start)

    while True:
        try:
            if waiting:
                await trio.lowlevel.checkpoint()
            else:
                register(*await listening_socket.accept())
            _accept_pending(listening_socket, register)
        except trio.ClosedResourceError:
            return  # the node is stopping
        except OSError as error:
            if error.errno == errno.EBADF:
                return  # the socket was closed during an accept
            if error.errno in _OUT_OF_RESOURCES_ERRNOS:
                reason = error.strerror  # a stack trace would add nothing
                log.error(  # noqa: TRY400
                    "cannot accept new client connections, because the operating system has run "
                    "out of file descriptors or memory; trying again",
                    extra={"error": reason},
                )
                await trio.sleep(RETRY_DELAY_S)
            # Other errors mean that a client disconnected before it was accepted.
        for _ in range(min(HANDSHAKES_PER_ITERATION_MAX, len(waiting))):
            waiting.pop().set()


def _accept_pending(
    listening_socket: trio.socket.SocketType,
    register: Callable[[trio.socket.SocketType, tuple[str, int]], None],
) -> None:
    """Accept all pending connections without waiting. Trio accepts only one per call."""
    try:
        copy = socket.socket(fileno=os.dup(listening_socket.fileno()))
    except NotImplementedError:
        return  # an in-memory socket has no file descriptor
    with copy:
        copy.setblocking(False)
        for _ in range(ACCEPTS_PER_ITERATION_MAX):
            try:
                client, address = copy.accept()
            except BlockingIOError:
                return
            register(trio.socket.from_stdlib_socket(client), address)
