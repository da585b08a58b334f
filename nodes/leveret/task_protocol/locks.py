"""How a unique call names its lock, and how the lock names the call that holds it."""

from __future__ import annotations

from hashlib import sha256
from typing import Final

KEY_HEADER: Final = "x-unique"
"""The task message header that holds the name of the unique key's queue."""
OWNER_ARGUMENT: Final = "x-dead-letter-routing-key"
"""The argument of a key's queue that identifies the task holding the key."""


def owner_hash(id_: str) -> str:
    """Hash an ID, so that it fits into the broker's error text of at most 255 bytes."""
    return sha256(id_.encode()).hexdigest()[:12]
