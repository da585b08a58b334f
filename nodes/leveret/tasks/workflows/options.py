"""The time-outs and the retry policy of a step."""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, overload

from .errors import Cancelled

Duration = float | timedelta
ErrorClasses = type[Exception] | tuple[type[Exception], ...]
WAIT_MAX_S: Final = 10 * 365 * 86_400
"""The maximum duration of a workflow's wait, which is the longest delay that the broker
supports."""


@overload
def to_seconds(duration: Duration, *, may_be_over: bool = False) -> float: ...
@overload
def to_seconds(duration: None, *, may_be_over: bool = False) -> None: ...
def to_seconds(duration: Duration | None, *, may_be_over: bool = False) -> float | None:
    """Return a duration in seconds. With `may_be_over`, a negative one becomes 0.

    Raises:
        ValueError: the broker can't wait for so long, or the duration is negative.
    """
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if may_be_over and seconds is not None and seconds < 0:
        return 0
    if seconds is not None and not 0 <= seconds <= WAIT_MAX_S:
        raise ValueError(
            f"a workflow's waiting time must be between 0 and {WAIT_MAX_S} seconds, not {seconds}"
        )
    return seconds


@dataclass(frozen=True, slots=True)
class StepOptions:
    """The options of `Flow.with_options`."""

    timeout_s: float | None = None
    total_timeout_s: float | None = None
    heartbeat_timeout_s: float | None = None
    retries: float = 0
    backoff_s: float = 1
    backoff_factor: float = 2
    backoff_max_s: float = 100
    retry_on: ErrorClasses = Exception
    never_retry_on: ErrorClasses = ()
    run_id: str = ""
    stored_run_id: str = ""
    """The same ID as 2.0.0 has recorded it, which differs for an enum, for example."""
    name: str = ""

    def __post_init__(self) -> None:
        if not isinstance(self.retries, int | float) or not self.retries >= 0:
            raise ValueError(f"retries must be 0 or more, or math.inf, not {self.retries!r}")
        if not self.backoff_factor >= 1:
            raise ValueError(f"backoff_factor must be 1 or more, not {self.backoff_factor!r}")
        for classes in (self.retry_on, self.never_retry_on):
            listed = classes if isinstance(classes, tuple) else [classes]
            if not all(isinstance(one, type) for one in listed):
                raise TypeError(
                    "retry_on and never_retry_on take an exception class or a tuple of them, not "
                    f"{classes!r}"
                )

    @property
    def overall_timeout_s(self) -> float | None:
        """The time-out of a task or a child workflow."""
        limits = (self.timeout_s, self.total_timeout_s)
        return min((limit for limit in limits if limit is not None), default=None)

    def check_for(self, kind: str) -> None:
        """Raise TypeError if an option would have no effect on this kind of step."""
        if kind != "function" and (self.retries or self.heartbeat_timeout_s is not None):
            raise TypeError(
                f"retries and heartbeat_timeout apply only to functions, not to a {kind}. A task "
                "has its own options, such as autoretry_for and time_limit"
            )
        if kind != "workflow" and self.run_id:
            raise TypeError(f"the option id applies only to workflows, not to a {kind}")

    def deadline_ms(self, opened_ms: int) -> float:
        """Return when the time for all attempts is up."""
        total_s = self.total_timeout_s
        return math.inf if total_s is None else opened_ms + total_s * 1000

    def retry_delay_s(self, error: BaseException, retry_count: int) -> float | None:
        """Return the wait before the next attempt, or None if there is none."""
        if retry_count >= self.retries or not isinstance(error, self.retry_on):
            return None
        if isinstance(error, (Cancelled, self.never_retry_on)):
            return None
        try:
            delay_s = self.backoff_s * float(self.backoff_factor) ** retry_count
        except OverflowError:
            delay_s = math.inf
        return float(min(delay_s, self.backoff_max_s, WAIT_MAX_S))
