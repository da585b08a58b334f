"""A call starts no earlier than its ETA."""

from leveret.task_protocol import clock
from leveret.tasks.execution.runner import TaskResult
from leveret.tasks.worker.claim import Resource

from .start import Proceed, Start


async def wait_until_due(proceed: Proceed, start: Start) -> TaskResult:
    """Wait for the ETA. Leveret brokers delay messages themselves, but others deliver at once."""
    eta = start.attempt.request.eta
    if eta is not None and eta > (now := clock.now()):
        start.attempt.claim.wait_for(Resource.ETA)
        await start.worker.held_messages.hold_for((eta - now).total_seconds())
        start.attempt.claim.wait_for(Resource.ITS_TURN)
    return await proceed(start)
