"""Helpers for the lists that operations and routes return, which can be very long."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Generic, TypeVar

import msgspec
import trio

from .controls import ControlError

R = TypeVar("R")
S = TypeVar("S")
Shown = dict[str, Any]
"""An object as callers read it."""


PAGE_SIZE: Final = 100

ROWS_AT_ONCE: Final = 500


async def shaped(rows: Iterable[R], show: Callable[[R], S]) -> list[S]:
    """Return rows in their shape; `rows` must bear that there are changes meanwhile."""
    shown: list[S] = []
    for row in rows:
        shown.append(show(row))
        if not len(shown) % ROWS_AT_ONCE:
            await trio.lowlevel.checkpoint()
    return shown


def name_of(row: Any) -> str:  # noqa: ANN401 - whatever is listed
    """Return by what a row is found: its name, or its user's."""
    if isinstance(row, dict):
        return str(row.get("name", ""))
    return str(getattr(row, "name", "") or getattr(row, "user", ""))


def fields(row: object, *names: str) -> Shown:
    """Return those fields of a row that callers read by the same names."""
    return {name: getattr(row, name) for name in names}


class Rows(Generic[R]):
    """A list of any length, in the order of its names; callers choose what they get of it.

    show: gives a row its shape; only of those that are answered, unless it is sorted by a field.
    """

    is_sorted = False
    """Whether it is in the order that the caller asked for."""

    def __init__(
        self,
        rows: Sequence[R],
        show: Callable[[R], Shown] = msgspec.to_builtins,
        name_of: Callable[[R], str] = name_of,
    ) -> None:
        self.rows = rows
        self.name_of = name_of
        self._show = show

    async def shown(self, rows: Sequence[R]) -> list[Shown]:
        """Return some of the rows in their shape."""
        return [self._show(row) for row in rows]


def one_of(rows: Sequence[R], name: str) -> R:
    """Return the row of this name.

    Raises:
        ControlError: there is none.
    """
    for row in rows:
        if name_of(row) == name:
            return row
    raise ControlError("not_found", "Not Found")
