"""The JSON codec for task messages, which supports times, decimals, UUIDs and custom classes."""

from __future__ import annotations

from typing import Any

from leveret.tasks.protocol import serialization
from leveret.tasks.protocol.serialization import register_type

__all__ = ["dumps", "loads", "register_type"]


def dumps(value: Any, **_: object) -> str:
    """Return a value as JSON.

    Examples:
        >>> import datetime
        >>> loads(dumps([datetime.date(2030, 1, 1)]))
        [datetime.date(2030, 1, 1)]
    """
    return serialization.encode(value, "json").body.decode()


def loads(text: str | bytes | bytearray | memoryview, **_: object) -> Any:
    """Parse JSON.

    Raises:
        ValueError: the text isn't valid JSON.
    """
    return serialization.from_json(text.encode() if isinstance(text, str) else bytes(text))
