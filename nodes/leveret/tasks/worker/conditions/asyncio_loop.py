"""An asyncio task takes no slot while another one blocks their loop."""

from leveret.tasks.execution.async_library import ASYNCIO
from leveret.tasks.execution.runner import TaskResult
from leveret.tasks.worker.attempts.claim import Resource

from .start import Proceed, Start


async def wait_for_loop(proceed: Proceed, start: Start) -> TaskResult:
    """Wait while the loop is blocked. Meanwhile, the call may go to another worker."""
    loop = start.worker.asyncio_loop
    task = start.attempt.task
    if loop.is_blocked and task._choose_async_library(start.worker.app) == ASYNCIO:
        start.attempt.claim.wait_for(Resource.ASYNCIO_LOOP)
        await loop.wait_until_free()
    return await proceed(start)
