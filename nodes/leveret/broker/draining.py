"""Lets a node that stops finish its work, so that other nodes don't have to repeat it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

if TYPE_CHECKING:
    from .directory import Directory

POLL_INTERVAL_S: Final = 0.02
IDLE_S: Final = 0.2
"""If consumers acknowledge nothing for this long, the node doesn't wait for them any more."""
WITHIN_S: Final = 1.0
"""The limit for each of the two steps."""


async def drain(directory: Directory) -> None:
    """Stop delivering, and wait briefly for acknowledgements and dead letters on their way."""
    directory.is_draining = True
    with trio.move_on_after(WITHIN_S):
        before = 0
        while (held := _count_held(directory)) not in {0, before}:
            before = held
            await trio.sleep(IDLE_S)
    # A client that misses the answer can't know whether its acknowledgement counts.
    directory.takes_confirmed_acks = False
    with trio.move_on_after(WITHIN_S):
        while directory.confirmed_acks or any(  # noqa: ASYNC110 - there is no event for it
            desk.letters or desk.settling for desk in directory.desks()
        ):
            await trio.sleep(POLL_INTERVAL_S)


def _count_held(directory: Directory) -> int:
    return sum(
        len(consumer.held())
        for desk in directory.desks()
        for consumer in desk.consumers.values()
        if consumer.stream is None
    )
