"""The request by which callers and workers learn whether the holder of a unique key still exists.

Spec: docs/reference/amqp.md, "Waiting calls".
"""

from __future__ import annotations

from typing import Literal

import msgspec


class CheckKey(msgspec.Struct, tag="check-key"):
    """Deletes a unique key if the call that holds it no longer exists.

    key: the name of the key's queue.
    queue: the queue to which the call was sent, or "" if it may be in any.
    """

    key: str
    task_id: str
    queue: str


class CheckedKey(msgspec.Struct, tag="checked-key"):
    """The reply to `CheckKey`. With "other", another call holds the key."""

    status: Literal["taken", "free", "other"]
