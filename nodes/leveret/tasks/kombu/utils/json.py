"""JSON as it stands in tasks' messages: with times, decimals, UUIDs and a program's own classes."""

from __future__ import annotations

from typing import Any

from leveret.tasks import content
from leveret.tasks.content import register_type

__all__ = ["dumps", "loads", "register_type"]


def dumps(value: Any, **_: object) -> str:
    """Return a value as JSON.

    Examples:
        >>> import datetime
        >>> loads(dumps([datetime.date(2030, 1, 1)]))
        [datetime.date(2030, 1, 1)]
    """
    return content.encode(value, "json").body.decode()


def loads(text: str | bytes | bytearray | memoryview, **_: object) -> Any:
    """Return the value of some JSON.

    Raises:
        ValueError: it is no JSON.
    """
    return content.from_json(text.encode() if isinstance(text, str) else bytes(text))
