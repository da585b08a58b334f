"""Numbers and names the attempts of a call."""

from __future__ import annotations

from typing import Final

from leveret.tasks.protocol.message import BRANCH_HEADER, Request

_ATTEMPTS_PER_REPLACEMENT: Final = 1 << 20
"""The range of attempt numbers reserved for each task replacement. It exceeds any retry count,
because a replacement reuses the task's ID and counts its retries from 0 again."""


def attempt_number(request: Request) -> int:
    """Return a number that increases with each retry, snooze or replacement of a task ID."""
    earlier_attempts = request.retries + request._snoozes
    return request.replaced_task_nesting * _ATTEMPTS_PER_REPLACEMENT + earlier_attempts


def attempt_key(request: Request) -> str:
    """Return a string that identifies one attempt of a task."""
    return f"{request.id}.{attempt_number(request)}{branch_suffix(request)}"


def branch_suffix(request: Request) -> str:
    """Return what tells apart the calls that share an ID and an attempt's number."""
    return f"/{request.headers[BRANCH_HEADER]!s:.36}" if BRANCH_HEADER in request.headers else ""
