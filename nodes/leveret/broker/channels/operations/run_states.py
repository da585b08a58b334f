"""Answers a client's question about the state of a workflow run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from leveret.actors.eager import require_task
from leveret.amqp import errors

from .names import check_permission
from .requests import REQUEST_TIMEOUT_S, find_queue

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.broker.channels.state import ChannelState
    from leveret.extensions.run_states import GetRunState, RunState

RETRY_DELAY_S: Final = 0.1


async def handle_request(channel: ChannelState, request: GetRunState) -> Callable[[], RunState]:
    """Ask the leader of the run's history, and wait through an election."""
    services = channel.services
    name = request.queue
    try:
        await check_permission(channel, "queue", name, "read")
    except errors.AmqpError:
        if request.end_bytes:
            raise
        # A user who may signal a run must learn that it has ended.
        await check_permission(channel, "queue", name, "write")
    await require_task()
    deadline_s = trio.current_time() + REQUEST_TIMEOUT_S
    while True:
        queue = await find_queue(channel, name)
        if services.system_queues.get(queue.uid) != "history":
            raise errors.precondition_failed(f"queue '{name}' is not the history of a run")
        if (state := await services.jobs.read_run_state(queue, request)) is not None:
            break
        if trio.current_time() >= deadline_s:
            raise errors.not_found(f"queue '{name}' in vhost '{queue.vhost}' has no leader")
        await trio.sleep(RETRY_DELAY_S)
    return lambda: state
