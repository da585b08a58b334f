"""Reads the results and signatures that earlier releases have stored."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

EXPIRY_HEADER: Final = "told-expires"
"""When a result of `leveret://` expires, in seconds since 1970. It implies `REUSABLE_HEADER`."""


def chord_header_id(chord_kwargs: Mapping[str, Any]) -> str | None:
    """Return the ID of a chord's header, if it is among the arguments of the header's tasks."""
    id_: str | None = chord_kwargs["kwargs"].get("group_id")
    return id_
