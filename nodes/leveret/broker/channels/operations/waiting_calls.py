"""Checks a request about a unique key, and passes it to the node's operations."""

from __future__ import annotations

from typing import TYPE_CHECKING

from leveret.actors.eager import require_task
from leveret.extensions import waiting_calls

from .names import check_permission
from .requests import sync_catalog

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.broker.channels.state import ChannelState


async def handle_request(
    channel: ChannelState, request: waiting_calls.CheckKey
) -> Callable[[], waiting_calls.CheckedKey]:
    """Serve a user who may delete the key."""
    await require_task()
    await check_permission(channel, "queue", request.key, "configure")
    await sync_catalog(channel)
    serve = channel.services.serve_waiting_calls
    assert serve is not None, "the node sets it before it accepts clients"
    reply = await serve(channel.vhost, request)
    return lambda: reply
