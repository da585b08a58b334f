"""The conditions that a call meets by waiting, such as its ETA.

Each is a function in `DELAYS`, which says how many seconds an attempt must still wait. It is called
for every call: when that arrives, and again in the thread that is about to start it. So it must be
quick, and change nothing. Admission decides whether the call waits here or in the broker.
"""

from collections.abc import Callable

from leveret.task_protocol import clock
from leveret.tasks.execution.runner import TaskResult
from leveret.tasks.worker.attempts.attempt import Attempt
from leveret.tasks.worker.attempts.claim import Resource
from leveret.tasks.worker.attempts.decisions import POSTPONE_MIN_S
from leveret.tasks.worker.intake.held_messages import MustWait

from .start import Proceed, Start


def until_eta(attempt: Attempt) -> float:
    """Wait for the ETA. Leveret brokers delay messages themselves, but others deliver at once."""
    eta = attempt.request.eta
    return 0.0 if eta is None else (eta - clock.now()).total_seconds()


DELAYS: tuple[Callable[[Attempt], float], ...] = (until_eta,)


def delay_s(attempt: Attempt) -> float:
    """Return how long a call must still wait, or 0 if it is due."""
    longest_s = 0.0
    for delay in DELAYS:
        if (remaining_s := delay(attempt)) > longest_s:
            longest_s = remaining_s
    return longest_s


def check(attempt: Attempt) -> None:
    """Raise `MustWait` if a call is no longer due, because it has waited for something else."""
    if attempt.claim.started_at is None and (remaining_s := delay_s(attempt)):
        raise MustWait(remaining_s)


async def wait_until_due(proceed: Proceed, start: Start) -> TaskResult:
    """Wait for as long as admission has agreed to keep the call in the worker."""
    attempt = start.attempt
    attempt.claim.wait_for(Resource.ETA)
    remaining_s = attempt.facts.delay_s
    while remaining_s:
        await start.worker.held_messages.hold_for(remaining_s, attempt.facts.size_bytes)
        remaining_s = delay_s(attempt)
        if remaining_s >= POSTPONE_MIN_S:
            raise MustWait(remaining_s)
    attempt.claim.wait_for(Resource.ITS_TURN)
    return await proceed(start)
