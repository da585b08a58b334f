"""Tells whether a task ID identifies one call."""

from __future__ import annotations

from uuid import UUID


def is_generated_id(id_: str) -> bool:
    """Return whether an ID is a random or time-based UUID, which no other call can have."""
    try:
        return UUID(id_).version in {4, 7}
    except ValueError:
        return False
