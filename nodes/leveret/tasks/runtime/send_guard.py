"""Lets a workflow's replay skip calls such as `delay` that its code has made before."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, Protocol, TypeVar

T = TypeVar("T")


class SendGuard(Protocol):
    """Knows what the code of one workflow run has sent."""

    def send_once(
        self,
        name: str,
        send: Callable[[], T],
        dump: Callable[[T], object],
        load: Callable[[Any], T],
    ) -> T:
        """Call `send`, without a guard, unless the run has done so at this point before.

        dump: turns the result into JSON data for the history.
        load: rebuilds the result from that data, or from None if nothing may be sent.
        """


send_guard: Final[ContextVar[SendGuard | None]] = ContextVar("send_guard", default=None)
"""Set only while a workflow's own code runs, and not in its steps."""
