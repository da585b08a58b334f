"""A call that may crash its process is reported, runs apart from the others, and fails in the end.

`poison_tasks.py` says which calls are suspects.
"""

from contextlib import nullcontext

from leveret.tasks.exceptions import Reject, WorkerLostError
from leveret.tasks.execution.runner import TaskResult
from leveret.tasks.worker.decisions import Action
from leveret.tasks.worker.poison_tasks import SuspectReporter
from leveret.tasks.worker.pools import fail_abandoned_task

from .start import Proceed, Start


async def isolate(suspects: SuspectReporter, proceed: Proceed, start: Start) -> TaskResult:
    """Hold one of the places for isolated calls, if the call needs one."""
    attempt = start.attempt
    runs = attempt.facts.unfinished_runs
    if start.action is Action.FAIL:
        attempt.claim.take(in_child=True)
        error = WorkerLostError(f"Worker exited prematurely in each of {runs} runs")
        return await fail_abandoned_task(attempt.task, attempt.request, error)
    if attempt.facts.is_redelivered and attempt.facts.acks_late and attempt.facts.can_isolate:
        start.last_steps += (suspects.report_rerun,)  # a call that just waits isn't a suspect
    if start.action is not Action.ISOLATE:
        return await proceed(start)
    # After a batch, only the call's hooks are left, and it has a slot already.
    async with (
        nullcontext() if attempt.claim.has_outcome else start.worker.pools.isolation_limiter(runs)
    ):
        result = await proceed(start)
        reason = result.value.reason if isinstance(result.value, Reject) else result.value
        if isinstance(reason, WorkerLostError):
            await suspects.report_culprit(attempt.request)
    return result
