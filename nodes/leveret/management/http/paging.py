"""Lists: filtered by name, sorted, by the page and by the column, as RabbitMQ has it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Final, TypeVar

import trio
from starlette.responses import Response

from leveret.actors import paced
from leveret.broker.patterns import Pattern
from leveret.management.operations.controls import encode
from leveret.management.operations.http_call import CallError, bad_request
from leveret.management.operations.rows import PAGE_SIZE, ROWS_AT_ONCE, Rows, Shown

from .responses import answer_json

R = TypeVar("R")

PAGE_SIZE_MAX: Final = 500
COLUMNS_MAX: Final = 200
"""Names in `columns`: each is looked up in each row."""
DEPTH_MAX: Final = 8


async def answer_rows(query: Mapping[str, str], listed: Rows[Any]) -> Response:
    """Return a response with what a caller asked for of a list.

    Raises:
        CallError: the page is none, or another part of the query cannot be used.
    """
    columns = _columns(query)
    rows, total = await _named(query, listed), len(listed.rows)
    is_reversed, field = query.get("sort_reverse") == "true", query.get("sort")
    if field and not listed.is_sorted:
        rows = [row async for part in _parts(listed, rows) for row in part]
        path = _path(field)
        rows.sort(key=lambda one: _order(_part(one, path)), reverse=is_reversed)
        listed = Rows(rows, lambda row: row)
    elif is_reversed and not listed.is_sorted:
        rows = rows[::-1]
    if "page" in query:
        page = _page(query, rows, total=total)
        items = await listed.shown(page["items"])
        return answer_json(page | {"items": [_picked(row, columns) for row in items]})
    written = [
        encode([_picked(row, columns) for row in part])[1:-1] async for part in _parts(listed, rows)
    ]
    return Response(b"[" + b",".join(written) + b"]", media_type="application/json")


async def _parts(listed: Rows[R], rows: Sequence[R]) -> AsyncIterator[list[Shown]]:
    """Yield rows in their shape, at least one part; the node's clients have turns between."""
    for start in range(0, len(rows) or 1, ROWS_AT_ONCE):
        yield await listed.shown(rows[start : start + ROWS_AT_ONCE])
        await trio.lowlevel.checkpoint()


def _page(query: Mapping[str, str], found: Sequence[object], *, total: int) -> Shown:
    """Return the page of a list that a caller asked for, its items as they are.

    Raises:
        CallError: there is none.
    """
    page, size = _number(query, "page", 1), _number(query, "page_size", PAGE_SIZE)
    if page < 1 or not 1 <= size <= PAGE_SIZE_MAX:
        raise CallError(
            400,
            "invalid_pagination_parameters",
            f"Invalid pagination parameters: page number {page}, page size {size}",
        )
    pages = max(-(-len(found) // size), 1)
    if page > pages:
        raise CallError(
            400,
            "page_out_of_range",
            f"Page out of range, page: {page} page size: {size}, len: {len(found)}",
        )
    items = found[(page - 1) * size : page * size]
    return {
        "filtered_count": len(found),
        "item_count": len(items),
        "items": items,
        "page": page,
        "page_count": pages,
        "page_size": size,
        "total_count": total,
    }


async def _named(query: Mapping[str, str], listed: Rows[R]) -> Sequence[R]:
    """Return the rows whose names are as the caller wants them.

    Raises:
        CallError: it wants them by what is no regular expression.
    """
    wanted = query.get("name", "")
    if not wanted:
        return listed.rows
    if query.get("use_regex") != "true":
        lowered = wanted.lower()
        return [row for row in listed.rows if lowered in listed.name_of(row).lower()]
    try:
        pattern = Pattern(f"(?i){wanted}")
    except ValueError as error:
        raise bad_request(
            f"the name filter {wanted!r} is not a regular expression: {error.args[0]}"
        ) from None
    return [row async for row in paced(listed.rows) if pattern.is_in(listed.name_of(row))]


def _number(query: Mapping[str, str], name: str, default: int) -> int:
    text = query.get(name, "").strip()
    try:
        return int(text) if text else default
    except ValueError:
        raise bad_request(f"{name} must be a number, not {text!r}") from None


def _path(field: str) -> list[str]:
    """Return the names in `field`, which has dots for a field of a field."""
    return field.split(".", DEPTH_MAX)


def _part(shown: Shown, path: Sequence[str]) -> object:
    """Return the field at `path`; None if there is none."""
    found: object = shown
    for name in path:
        found = found.get(name) if isinstance(found, dict) else None
    return found


def _order(value: object) -> tuple[int, Any]:
    """Return by what to sort: numbers, texts and what is missing do not compare."""
    match value:
        case None:
            return 0, 0
        case int() | float():
            return 1, value
    return 2, str(value)


def chosen(query: Mapping[str, str], shown: Shown) -> Shown:
    """Return of a single object the fields that a caller asked for."""
    return _picked(shown, _columns(query))


def _columns(query: Mapping[str, str]) -> list[str]:
    text = query.get("columns", "")
    if text.count(",") + text.count(".") >= COLUMNS_MAX:
        raise bad_request(f"columns may contain at most {COLUMNS_MAX} names")
    return [column for column in text.split(",") if column]


def _picked(shown: Shown, columns: Sequence[str]) -> Shown:
    if not columns:
        return shown
    picked: Shown = {}
    for column in columns:
        *parents, name = column.split(".")
        source, place = shown, picked
        for parent in parents:
            inner = source.get(parent)
            source = inner if isinstance(inner, dict) else {}
            known = place.setdefault(parent, {})
            place = known if isinstance(known, dict) else {}
        if source.get(name) is not None:  # at null in a column rabbitmqadmin fails
            place[name] = source[name]
    return picked
