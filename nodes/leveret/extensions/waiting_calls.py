"""The requests by which callers and workers learn which other calls still wait in a queue.

Spec: docs/reference/amqp.md, "Waiting calls".
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from .resumption import IDS_MAX

TASKS_MAX: Final = 1_000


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


class OrderUngrouped(msgspec.Struct, tag="order-ungrouped"):
    """Asks which of these deliveries come before all other calls of `tasks` that have no group."""

    queue: str
    ids: Annotated[list[str], msgspec.Meta(max_length=IDS_MAX)]
    tasks: Annotated[list[str], msgspec.Meta(max_length=TASKS_MAX)]


class OrderedUngrouped(msgspec.Struct, tag="ordered-ungrouped"):
    """The reply to `OrderUngrouped`, with the oldest delivery first."""

    ids: list[str]


Request = CheckKey | OrderUngrouped
Reply = CheckedKey | OrderedUngrouped
