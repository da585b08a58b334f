"""How revocations are stored and announced. See docs/decisions/0040-a-cancel-is-kept-by-key.md."""

from __future__ import annotations

import json
from collections.abc import Mapping
from hashlib import sha256
from typing import Final

from leveret.amqp.system_queues import system_mark

from .ids import is_generated_id

REVOCATION_STORE: Final = "celery.revocations"
"""The stream with one message for each revoked key. Only nodes use it."""
REVOCATION_STORE_ARGUMENTS: Final[dict[str, str | int]] = {
    "x-queue-type": "stream",
    "x-stream-compact": True,
    "x-max-length-bytes": 256 << 20,
    **system_mark("results"),
}
STORED: Final = "is_stored"
"""Marks the announcement of a stored revocation: as a filter value, or as a command's argument."""
STAMPS_HEADER: Final = "stamps"
"""The header with a call's stamps. In an announcement, it has the revoked stamps as JSON."""
SIGNAL_HEADER: Final = "signal"
"""In an announcement, the signal that terminates the calls if they are running."""
REUSE_AFTER_S: Final = 86_400
"""A revoked stamp, or an ID that a program has chosen, is free for calls made this much later."""
REVOCATION_ID_HEADER: Final = "revocation-id"
"""In a workflow's task that is sent again with a revoked ID, the ID that revokes it instead."""


def revocation_id(task_id: str, headers: Mapping[str, object]) -> str:
    """Return the ID whose revocation keeps a call from starting."""
    return str(headers.get(REVOCATION_ID_HEADER, task_id))


def applies(key: str, revoked_s: float, called_s: float) -> bool:
    """Return whether the revocation of an ID or a stamp's key stops a call that has it.

    revoked_s: 0 if the key isn't revoked.
    """
    return bool(revoked_s) and (called_s <= revoked_s + REUSE_AFTER_S or is_generated_id(key))


def stamp_keys(stamps: Mapping[str, object]) -> list[str]:
    """Return a key for each value of each stamp.

    Examples:
        >>> stamp_keys({"customer": "fox"}) == stamp_keys({"customer": ["hare", "fox"]})[1:]
        True
    """
    texts = (
        json.dumps([name, value], sort_keys=True, default=str)
        for name, values in stamps.items()
        for value in (values if isinstance(values, list | tuple) else [values])
    )
    return [f"stamp:{sha256(text.encode()).hexdigest()[:32]}" for text in texts]
