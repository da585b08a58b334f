"""Lets the worker's limits decide, if a call's message carries stricter ones from its caller.

The broker holds a group back by the numbers in its newest message. So the worker sends such a call
again, with its own numbers. The first call stays in its group, which opens that group for all
workers. The others move to a group that is named after the numbers, where no caller can lower them.

Looser numbers need no correction, because the permits enforce the limits.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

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

OPENED_GROUPS_MAX: Final = 1_000
_NO_LIMITS: Final = {GROUP_LIMIT_HEADER: 0, GROUP_RATE_HEADER: 0}
"""The broker ignores these values."""


class Regrouper:
    """Chooses the new group of a call that its present group would hold back too much."""

    def __init__(self) -> None:
        self._opened_groups: set[str] = set()

    def new_headers(self, task: Task[..., Any, Any], request: Request) -> dict[str, Any]:
        """Return the headers for the copy of a call that `needs_new_group`."""
        headers = {**_NO_LIMITS, **group_headers(task, request)}
        old_group = request.headers[GROUP_HEADER]
        group = headers.get(GROUP_HEADER, old_group)
        if group == old_group and group not in self._opened_groups:
            if len(self._opened_groups) >= OPENED_GROUPS_MAX:
                self._opened_groups.clear()
            self._opened_groups.add(group)
        elif group.startswith(f"{task.name}:"):
            rate = headers[GROUP_RATE_HEADER]
            number = f"{rate:g}/s" if rate else headers[GROUP_LIMIT_HEADER]
            headers[GROUP_HEADER] = f"{task.name}@{number}{group.removeprefix(task.name)}"
        return headers


def needs_new_group(task: Task[..., Any, Any], request: Request) -> bool:
    """Return whether a call is in the group of a limit that is stricter than this worker's."""
    group = request.headers.get(GROUP_HEADER)
    if not isinstance(group, str) or not group.startswith((f"{task.name}:", f"{task.name}@")):
        return False  # an ordered group, or one of the program's own
    sent = _numbers(request.headers)
    if task.ordered_by or not sent:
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
    if not is_stricter and not lacks_key:
        return False
    try:
        new_group = group_headers(task, request).get(GROUP_HEADER)
    except Exception:  # noqa: BLE001 - a call with an invalid key stays where it is
        return False
    return is_stricter or new_group != group


def _numbers(headers: Mapping[str, Any]) -> dict[str, float]:
    values = {name: headers.get(name) for name in _NO_LIMITS}
    return {name: one for name, one in values.items() if isinstance(one, int | float) and one > 0}
