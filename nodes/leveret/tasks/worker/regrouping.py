"""Lets the worker's limits decide, if a call's message carries stricter ones from its caller.

The broker holds a group back by the numbers in its newest message. So the worker sends such a call
again, to a group that is named after its own numbers, where no caller can lower them.

Workers before 1.5.0 move no calls, and would keep the few places of the old group busy. So now and
then, a call first returns to that group with the new numbers, which opens it for all workers.

Looser numbers need no correction, because the permits enforce the limits.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import trio

from leveret.tasks.calls.message_groups import (
    GROUP_HEADER,
    GROUP_LIMIT_HEADER,
    GROUP_RATE_HEADER,
    delivery_limits,
    group_headers,
    limit_group_name,
)
from leveret.tasks.config.limits import limits_of
from leveret.tasks.protocol.message import Request
from leveret.tasks.task import Task

OPENER_HEADER: Final = "x-opens-group"
"""Whether a call has returned to its group only to raise the group's numbers."""
OPEN_INTERVAL_S: Final = 1.0
"""How often a worker opens a group, which each call of an old caller closes again."""
_NO_LIMITS: Final = {GROUP_LIMIT_HEADER: 0, GROUP_RATE_HEADER: 0}
"""The broker ignores these values."""


class Regrouper:
    """Chooses the new group of a call that its present group would hold back too much."""

    def __init__(self) -> None:
        self._opened_groups: set[str] = set()
        self._forget_at = 0.0

    def new_headers(self, task: Task[..., Any, Any], request: Request) -> dict[str, Any]:
        """Return the headers for the copy of a call that `needs_new_group`."""
        headers = {**_NO_LIMITS, **group_headers(task, request)}
        old_group = request.headers[GROUP_HEADER]
        group = headers.get(GROUP_HEADER, old_group)
        is_opener = (
            group == old_group and not request.headers.get(OPENER_HEADER) and self._try_open(group)
        )
        headers[OPENER_HEADER] = is_opener
        if not is_opener and group.startswith(f"{task.name}:"):
            rate = headers[GROUP_RATE_HEADER]
            number = f"{rate:g}/s" if rate else headers[GROUP_LIMIT_HEADER]
            headers[GROUP_HEADER] = f"{task.name}@{number}{group.removeprefix(task.name)}"
        return headers

    def _try_open(self, group: str) -> bool:
        if trio.current_time() >= self._forget_at:
            self._forget_at = trio.current_time() + OPEN_INTERVAL_S
            self._opened_groups.clear()
        is_due = group not in self._opened_groups
        self._opened_groups.add(group)
        return is_due


def needs_new_group(task: Task[..., Any, Any], request: Request) -> bool:
    """Return whether a call is in the group of a limit that is stricter than this worker's."""
    group = request.headers.get(GROUP_HEADER)
    if not isinstance(group, str) or not group.startswith((f"{task.name}:", f"{task.name}@")):
        return False  # an ordered group, or one of the program's own
    sent = _numbers(request.headers)
    is_opener = bool(request.headers.get(OPENER_HEADER))
    if task.ordered_by or not (sent or is_opener):
        return False
    limit = next(iter(limits_of(task)), None)
    wanted = _numbers(delivery_limits(limit)) if limit else {}
    is_from_caller = group.startswith(f"{task.name}:")
    if wanted.keys() == sent.keys():
        is_stricter = any(sent[name] < wanted[name] for name in sent)
    else:
        # Workers with different kinds of limits must not pass a call back and forth.
        is_stricter = is_from_caller or not wanted
    keyless_group = limit_group_name(task.name, None, is_hidden=request._hides_arguments)
    lacks_key = bool(limit and limit.key_option) and group == keyless_group
    if not (is_stricter or is_opener or lacks_key):
        return False
    try:
        new_group = group_headers(task, request).get(GROUP_HEADER)
    except Exception:  # noqa: BLE001 - a call with an invalid key stays where it is
        return False
    return is_stricter or is_opener or new_group != group


def _numbers(headers: Mapping[str, Any]) -> dict[str, float]:
    values = {name: headers.get(name) for name in _NO_LIMITS}
    return {name: one for name, one in values.items() if isinstance(one, int | float) and one > 0}
