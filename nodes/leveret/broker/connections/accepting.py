"""Takes the clients that come to a socket, and says when each is to be served.

All that are there are taken at once: they count in the node's limits, and none waits outside. Then
the newest begin, a few in each turn of the loop. So a burst of strangers holds up neither those who
are connected nor a correct login that comes after it.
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

    Take = Callable[[trio.socket.SocketType, tuple[str, int], trio.Event], None]
    """Takes a client, its address, and what is set when it may begin."""

log = logging.getLogger(__name__)

BEGIN_MAX: Final = 8
"""Clients that begin in one turn of the loop; each costs it a millisecond or two."""
ACCEPT_MAX: Final = 128
"""Clients that are taken in one turn of the loop."""
PAUSE_S: Final = 0.1
"""Rest after an accept that failed for want of descriptors or memory."""
_SCARCE: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})


async def accept_all(listening: trio.socket.SocketType, take: Take) -> None:
    """Hand each client to `take`, until the socket is closed."""
    waiting: list[trio.Event] = []

    def hand_over(client: trio.socket.SocketType, address: tuple[str, int]) -> None:
        turn = trio.Event()
        waiting.append(turn)
        take(client, address, turn)

    while True:
        try:
            if waiting:
                await trio.lowlevel.checkpoint()
            else:
                hand_over(*await listening.accept())
            _take_others(listening, hand_over)
        except trio.ClosedResourceError:
            return  # the node is stopping, and the clients with it
        except OSError as error:
            if error.errno == errno.EBADF:
                return  # likewise, while the last client was being taken
            if error.errno in _SCARCE:
                reason = error.strerror  # its stack would say no more
                log.error(  # noqa: TRY400
                    "cannot accept new client connections, because the operating system has run "
                    "out of file descriptors or memory; trying again",
                    extra={"error": reason},
                )
                await trio.sleep(PAUSE_S)
            # Otherwise a client left before we took it.
        for _ in range(min(BEGIN_MAX, len(waiting))):
            waiting.pop().set()


def _take_others(
    listening: trio.socket.SocketType,
    hand_over: Callable[[trio.socket.SocketType, tuple[str, int]], None],
) -> None:
    """Take those that are there; trio itself gives one at a time."""
    try:
        copy = socket.socket(fileno=os.dup(listening.fileno()))
    except NotImplementedError:
        return  # it is in memory
    with copy:
        copy.setblocking(False)
        for _ in range(ACCEPT_MAX):
            try:
                client, address = copy.accept()
            except BlockingIOError:
                return
            hand_over(trio.socket.from_stdlib_socket(client), address)
