"""A nursery for background tasks that run alongside a user's `async with` block."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import trio


@asynccontextmanager
async def background_nursery() -> AsyncGenerator[trio.Nursery]:
    """Open a nursery that re-raises an exception from its `async with` block unwrapped.

    A plain nursery would wrap the exception in an exception group.
    """
    raised: Exception | None = None
    async with trio.open_nursery() as nursery:
        try:
            yield nursery
        except Exception as error:  # noqa: BLE001 - re-raised below
            raised = error
            nursery.cancel_scope.cancel()
    if raised is not None:
        raise raised
