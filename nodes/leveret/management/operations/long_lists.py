"""Lists with very many rows, which take seconds: the node's clients have turns between."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, TypeVar

import trio

R = TypeVar("R")
S = TypeVar("S")

ROWS_AT_ONCE: Final = 500


async def shaped(rows: Iterable[R], show: Callable[[R], S]) -> list[S]:
    """Return rows in their shape; `rows` must bear that there are changes meanwhile."""
    shown: list[S] = []
    for row in rows:
        shown.append(show(row))
        if not len(shown) % ROWS_AT_ONCE:
            await trio.lowlevel.checkpoint()
    return shown
