"""The status of a periodic task, which the active scheduler stores and nodes show."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

STATUS_HEADER: Final = "x-periodic-status"
"""Holds a `PeriodicStatus` as JSON. A node couldn't read it in a signed body."""
_Timestamp = Annotated[int, msgspec.Meta(ge=0, le=1 << 47)]


class PeriodicStatus(msgspec.Struct, frozen=True):
    """An entry of the schedule. Times are in milliseconds since 1970, or None if unknown."""

    name: str
    task: str
    schedule: str
    last_run_ms: _Timestamp | None = None
    next_run_ms: _Timestamp | None = None
