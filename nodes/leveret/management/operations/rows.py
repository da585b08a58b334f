"""Helpers for the lists that operations and routes return, which can be very long."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Generic, TypeVar

import msgspec
import trio

from .table import OperationError

R = TypeVar("R")
S = TypeVar("S")
JsonObject = dict[str, Any]
"""A JSON object in an API response."""


PAGE_SIZE: Final = 100

ROWS_PER_STEP: Final = 500


async def map_cooperatively(rows: Iterable[R], convert: Callable[[R], S]) -> list[S]:
    """Return `convert(row)` for each row, regularly yielding to the event loop.

    Other tasks run in between, so `rows` must tolerate being changed during iteration.
    """
    converted: list[S] = []
    for row in rows:
        converted.append(convert(row))
        if not len(converted) % ROWS_PER_STEP:
            await trio.lowlevel.checkpoint()
    return converted


def name_of(row: Any) -> str:  # noqa: ANN401 - any row type
    """Return a row's name, or its user if it has no name."""
    if isinstance(row, dict):
        return str(row.get("name", ""))
    return str(getattr(row, "name", "") or getattr(row, "user", ""))


def pick_fields(row: object, *names: str) -> JsonObject:
    """Return the named attributes of a row as a dict."""
    return {name: getattr(row, name) for name in names}


class Rows(Generic[R]):
    """A list sorted by name, which the request can filter, sort and page.

    to_json: converts a row to JSON. It is called only for the rows in the response, unless the
        request sorts by a field.
    """

    is_sorted = False
    """Whether the rows are already in the requested order."""

    def __init__(
        self,
        rows: Sequence[R],
        to_json: Callable[[R], JsonObject] = msgspec.to_builtins,
        name_of: Callable[[R], str] = name_of,
    ) -> None:
        self.rows = rows
        self.name_of = name_of
        self._to_json = to_json

    async def render(self, rows: Sequence[R]) -> list[JsonObject]:
        """Convert the given rows to JSON objects."""
        return [self._to_json(row) for row in rows]


def find_row(rows: Sequence[R], name: str) -> R:
    """Return the row with the given name.

    Raise `OperationError` if there is no such row.
    """
    for row in rows:
        if name_of(row) == name:
            return row
    raise OperationError("not_found", "Not Found")
