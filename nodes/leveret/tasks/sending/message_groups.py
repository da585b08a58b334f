"""Puts task calls into the broker's message groups, for fairness, order and cluster-wide limits.

The headers turn groups on in any queue of a Leveret broker. Other brokers ignore them.
"""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING, Any, Final

from leveret.task_protocol.work_reports import AT_MOST
from leveret.tasks.config.limits import ClusterLimit, check_at_most, limits_of
from leveret.tasks.config.rates import parse_rate
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.transport.unique_keys import check_key_option, key_text, key_value

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.client.capabilities import Capabilities
    from leveret.tasks.execution.runnable import RunnableTask
    from leveret.tasks.protocol.message import Request

GROUP_HEADER: Final = "x-message-group"
GROUP_FIRST_HEADER: Final = "x-group-first"
DELIVERIES_PER_PERMIT: Final = 2
"""For each call that a limit lets start, the broker delivers one more, which can start at once."""
DELIVERY_RATE_FACTOR: Final = 1.1
"""The broker delivers a little faster than a task may start, so that no permit goes unused."""
RATE_THRESHOLD_MARGIN: Final = 8
"""How many calls may be running before the broker spaces out a rate-limited task's deliveries."""


def check_group_options(task: RunnableTask[..., Any, Any]) -> None:
    """Raise ImproperlyConfigured if a task's `fair_by` or `ordered_by` is invalid."""
    check_key_option("fair_by", task.fair_by, task.run, task.name)
    check_key_option("ordered_by", task.ordered_by, task.run, task.name)
    if task.ordered_by and task.fair_by:
        raise ImproperlyConfigured(
            f"the task {task.name} has both ordered_by and fair_by, but a call can be in only one "
            "group. Remove fair_by: ordered groups take turns, too"
        )
    if task.ordered_by and task.acks_late is False:
        raise ImproperlyConfigured(
            f"the task {task.name} has ordered_by and acks_late=False, so the next call would "
            "start before the previous one has ended. Remove acks_late"
        )


def check_task_limits(task: RunnableTask[..., Any, Any]) -> None:
    """Raise ImproperlyConfigured if a task's cluster-wide limits are invalid."""
    check_at_most(task)
    parse_rate(task.cluster_rate_limit)
    if task._batching and limits_of(task):  # from `task_annotations`
        raise ImproperlyConfigured(
            f"the task {task.name} can't have batch_size and a limit across all workers"
        )
    for limit in limits_of(task):
        option = f"the limit {limit.shared_name} with limit_by" if limit.shared_name else "limit_by"
        check_key_option(option, limit.key_option, task.run, task.name)


def group_headers(task: RunnableTask[..., Any, Any], request: Request) -> dict[str, Any]:
    """Return the headers that put a call into its message group.

    Raises:
        ImproperlyConfigured: `fair_by` or `ordered_by` is invalid, or its key isn't plain data.
    """
    check_group_options(task)
    is_hidden = request._hides_arguments
    if task.ordered_by:
        key = key_of(task, task.ordered_by, request)
        return ordered_headers(group_name("ordered", task.name, key, is_hidden=is_hidden))
    # A message has only one group, so the broker holds back the backlog of the narrowest limit.
    limit = next(iter(limits_of(task)), None)
    if task.fair_by and not (limit and task.fair_by == limit.key_option):
        key = key_of(task, task.fair_by, request)
        if limit and not limit.key_option:
            # Otherwise one key's backlog would move to the workers, and wait there in order.
            return _limit_headers(task.name, limit, key, is_hidden=is_hidden)
        name = group_name("fair", task.name, key, is_hidden=is_hidden)
        return {GROUP_HEADER: name} if name else {}
    if limit is None:
        return {}
    try:
        key = key_of(task, limit.key_option, request)
        if key is None and callable(limit.key_option):
            return {}
        return _limit_headers(task.name, limit, key, is_hidden=is_hidden)
    except Exception:  # noqa: BLE001 - the worker reports an invalid limit or key
        return {}


def retry_headers(request: Request) -> dict[str, Any]:
    """Return the headers that keep the retry of an ordered call before the calls that wait."""
    if request.headers.get("x-group-limit") != 1 or GROUP_HEADER not in request.headers:
        return {}
    return ordered_headers(request.headers[GROUP_HEADER], is_retry=True)


def keep_order(replaced: Request, headers: dict[str, Any]) -> None:
    """Give a replacement the position of the ordered call, unless it has a group of its own."""
    group = headers.get(GROUP_HEADER)
    has_own_group = group is not None and group != replaced.headers.get(GROUP_HEADER)
    if "task" in headers and not has_own_group:
        headers.update(retry_headers(replaced))


def ordered_headers(group: str, *, is_retry: bool = False) -> dict[str, Any]:
    """Return the headers that put a message into an ordered group, or none if `group` is ""."""
    first = {GROUP_FIRST_HEADER: True} if is_retry else {}
    return {GROUP_HEADER: group, "x-group-limit": 1, **first} if group else {}


def key_of(task: RunnableTask[..., Any, Any], key_option: object, request: Request) -> object:
    """Return a call's key. A key function gets the arguments as their annotated types."""
    call = request.args, request.kwargs
    if callable(key_option):
        call = task._convert_arguments(*call)
    return key_value(key_option, task.run, *call)


def _limit_headers(
    task_name: str, limit: ClusterLimit, key: object, *, is_hidden: bool
) -> dict[str, Any]:
    """Return the headers that keep a limited task's backlog in the broker.

    The workers' permits still enforce the exact limits, because calls may also come from other
    queues or from callers that don't know the task.
    """
    text = key_text(task_name, key, is_hidden=is_hidden)
    headers: dict[str, Any] = {GROUP_HEADER: f"{task_name}:{text}"}
    if limit.option == AT_MOST:
        headers["x-group-limit"] = DELIVERIES_PER_PERMIT * limit.value
    elif rate := parse_rate(limit.value):
        # Below the threshold, revoked and expired calls pass without using up the rate. A fixed
        # limit would do that too, but it would also limit how many calls can run at once.
        threshold = DELIVERIES_PER_PERMIT * ceil(rate) + RATE_THRESHOLD_MARGIN
        headers["x-group-rate"] = rate * DELIVERY_RATE_FACTOR
        headers["x-group-rate-threshold"] = threshold
    return headers


def group_name(kind: str, task_name: str, key: object, *, is_hidden: bool) -> str:
    """Return the name of a group that all tasks with this key share, or "" if the key is None."""
    return "" if key is None else f"{kind}:{key_text(task_name, key, is_hidden=is_hidden)}"


def check_broker_keeps_order(capabilities: Capabilities, task_names: Sequence[str]) -> None:
    """Raise ImproperlyConfigured if the broker would ignore the `ordered_by` of these tasks."""
    if task_names and not capabilities.is_leveret:
        raise ImproperlyConfigured(
            f"{task_names[0]} has ordered_by, but the broker has no message groups, so it would "
            "not keep the order. Use a Leveret broker, or a separate queue and a worker with a "
            "concurrency of 1"
        )
