"""Fails a call that would run out of order, because its caller couldn't know of `ordered_by`.

Only the caller can put a call into its group, because a later call with the same key may have
started before a worker sees this one. A caller that had the task without the option leaves no mark,
so its backlog runs.
"""

from leveret.task_protocol.ids import is_celery_address
from leveret.tasks import states
from leveret.tasks.exceptions import ImproperlyConfigured, InvalidTaskError
from leveret.tasks.execution.runner import TaskResult
from leveret.tasks.protocol.message import BY_NAME_HEADER
from leveret.tasks.sending.message_groups import GROUP_HEADER, group_headers
from leveret.tasks.support.public_data import printable
from leveret.tasks.worker.attempts.attempt import Attempt

from .start import Proceed, Start


def is_missing(attempt: Attempt) -> bool:
    """Return whether a call has no group, and comes from a caller that lacks the task."""
    request = attempt.request
    if GROUP_HEADER in request.headers or request.retries:  # a retry has begun without a group
        return False
    # A replacement or an operator's retry keeps Celery's address, but Celery hasn't sent it.
    is_from_celery = is_celery_address(request.reply_to or "") and not request.replaced_task_nesting
    return is_from_celery or BY_NAME_HEADER in attempt.delivery.headers


async def refuse(proceed: Proceed, start: Start) -> TaskResult:
    """Fail a call whose group is missing, unless its key is None."""
    task = start.attempt.task
    try:
        has_key = bool(group_headers(task, start.attempt.request))
    except Exception as error:  # noqa: BLE001 - it fails the call
        text = f"cannot compute the ordered_by key of the task {task.name}: {printable(error)!r}"
        return TaskResult(states.FAILURE, InvalidTaskError(text))
    if not has_key:
        return await proceed(start)
    text = (
        f"the task {task.name} has ordered_by, but its caller didn't know that, so this call could "
        "run out of order. Import the task in the caller, or declare it there with Leveret and the "
        "same ordered_by. To run this call anyway, retry it as a failed task"
    )
    return TaskResult(states.FAILURE, ImproperlyConfigured(text))
