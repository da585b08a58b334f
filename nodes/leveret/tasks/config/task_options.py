"""The options of `@app.task`: the setting that is each one's default, and the values that fit.

Mistakes only cause warnings, because Celery lets a program give its tasks any attribute.
"""

from __future__ import annotations

import difflib
import logging
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from numbers import Number
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .limits import shared_limits

if TYPE_CHECKING:
    from .configuration import Configuration

log = logging.getLogger("leveret.tasks")

_TYPO_SIMILARITY_MIN: Final = 0.8


class ValueCheck(NamedTuple):
    """The values that an option takes, in words and as a predicate."""

    description: str
    accepts: Callable[[object], bool]


class TaskOption(NamedTuple):
    """The definition of a task option.

    check: None if any value fits, or if a call or a starting worker refuses a wrong one.
    setting: the setting that applies if the task has no value.
    """

    check: ValueCheck | None = None
    setting: str | None = None


_FLAG: Final = ValueCheck("True or False", lambda value: isinstance(value, int))
_NUMBER: Final = ValueCheck("a number", lambda value: isinstance(value, Number))
_MAPPING: Final = ValueCheck("a dictionary", lambda value: isinstance(value, Mapping))
_POOL: Final = ValueCheck("'threads' or 'processes'", ("threads", "processes").__contains__)
_LIMITS: Final = ValueCheck(
    "a list of limits from `app.limit`",
    lambda value: any(shared_limits(value)) or (isinstance(value, list | tuple) and not value),
)
_ERRORS: Final = ValueCheck(
    "a tuple of exception classes, such as (OSError,)",
    lambda value: isinstance(value, Iterable) and not isinstance(value, str),
)

TASK_OPTIONS: Final = {
    "Request": TaskOption(),
    "acks_late": TaskOption(_FLAG, "task_acks_late"),
    "acks_on_failure": TaskOption(_FLAG, "task_acks_on_failure"),
    "acks_on_failure_or_timeout": TaskOption(_FLAG, "task_acks_on_failure_or_timeout"),
    "acks_on_timeout": TaskOption(_FLAG, "task_acks_on_timeout"),
    "after_return": TaskOption(),
    "apply_after_commit": TaskOption(_FLAG),
    "async_library": TaskOption(setting="task_async_library"),
    "at_most": TaskOption(),
    "autoretry_for": TaskOption(_ERRORS),
    "base": TaskOption(),
    "batch_size": TaskOption(),
    "batch_wait": TaskOption(),
    "before_start": TaskOption(),
    "bind": TaskOption(_FLAG),
    "cluster_rate_limit": TaskOption(),
    "compression": TaskOption(setting="task_compression"),
    "convert_values": TaskOption(_FLAG),
    "default_retry_delay": TaskOption(),
    "delivery_mode": TaskOption(),
    "dont_autoretry_for": TaskOption(_ERRORS),
    "exchange": TaskOption(),
    "expires": TaskOption(),
    "fair_by": TaskOption(),
    "ignore_result": TaskOption(_FLAG, "task_ignore_result"),
    "keep_failed": TaskOption(_FLAG, "task_keep_failed"),
    "limit_by": TaskOption(),
    "limits": TaskOption(_LIMITS),
    "max_retries": TaskOption(_NUMBER),
    "name": TaskOption(),
    "on_failure": TaskOption(),
    "on_retry": TaskOption(),
    "on_success": TaskOption(),
    "ordered_by": TaskOption(),
    "pool": TaskOption(_POOL),
    "priority": TaskOption(),
    "pydantic": TaskOption(_FLAG),
    "pydantic_context": TaskOption(_MAPPING),
    "pydantic_dump_kwargs": TaskOption(_MAPPING),
    "pydantic_strict": TaskOption(_FLAG),
    "queue": TaskOption(),
    "raise_on_duplicate": TaskOption(_FLAG),
    "rate_limit": TaskOption(setting="task_default_rate_limit"),
    "reject_on_worker_lost": TaskOption(_FLAG, "task_reject_on_worker_lost"),
    "resultrepr_maxsize": TaskOption(_NUMBER),
    "retry_backoff": TaskOption(_NUMBER),
    "retry_backoff_max": TaskOption(_NUMBER),
    "retry_jitter": TaskOption(_FLAG),
    "retry_kwargs": TaskOption(_MAPPING),
    "routing_key": TaskOption(),
    "send_events": TaskOption(_FLAG),
    "serializer": TaskOption(setting="task_serializer"),
    "shared": TaskOption(_FLAG),
    "soft_time_limit": TaskOption(setting="task_soft_time_limit"),
    "store_eager_result": TaskOption(_FLAG, "task_store_eager_result"),
    "store_errors_even_if_ignored": TaskOption(_FLAG, "task_store_errors_even_if_ignored"),
    "throws": TaskOption(),
    "time_limit": TaskOption(setting="task_time_limit"),
    "track_called": TaskOption(_FLAG, "task_track_called"),
    "track_started": TaskOption(_FLAG, "task_track_started"),
    "trail": TaskOption(_FLAG),
    "typing": TaskOption(_FLAG),
    "unique": TaskOption(),
    "unique_for": TaskOption(),
    "unique_until": TaskOption(ValueCheck("'start' or 'end'", ("start", "end").__contains__)),
}

_OTHER_NAMES: Final = {
    **{option.setting: name for name, option in TASK_OPTIONS.items() if option.setting},
    **dict.fromkeys(("retries", "retry", "max_tries", "max_attempts"), "max_retries"),
    **dict.fromkeys(("retry_on", "retry_for", "retry_when", "retry_on_error"), "autoretry_for"),
    **dict.fromkeys(("retry_delay", "retry_delay_seconds"), "default_retry_delay"),
    **dict.fromkeys(("backoff", "min_backoff"), "retry_backoff"),
    **dict.fromkeys(("timeout", "job_timeout", "timeout_seconds", "hard_timeout"), "time_limit"),
    **dict.fromkeys(("max_age", "ttl"), "expires"),
    **dict.fromkeys(("actor_name", "task_name"), "name"),
    **dict.fromkeys(("pass_context", "takes_context"), "bind"),
    **dict.fromkeys(("concurrency", "max_concurrency"), "at_most"),
    **dict.fromkeys(("unique_on", "unique_key", "queueing_lock"), "unique"),
    "max_backoff": "retry_backoff_max",
    "queue_name": "queue",
    "soft_timeout": "soft_time_limit",
    "store_results": "ignore_result",
}
"""The names of our options in the settings, and in libraries such as Dramatiq, RQ and Huey."""


def resolve_option(task: object, name: str, conf: Configuration) -> Any:
    """Return a task's option, or else its setting. `task` is None for an unknown task.

    Don't keep the value, because programs change both after they have defined their tasks.
    """
    value = getattr(task, name, None)
    check, setting = TASK_OPTIONS[name]
    is_set = (value is not None) if check is _FLAG else bool(value)
    return value if is_set or setting is None else getattr(conf, setting)


def warn_about_options(task_name: str, options: Mapping[str, object], base: type) -> None:
    """Log the options that are probably mistakes. Attributes of `base` are custom options."""
    for name, other in ("batch_size", "batch_wait"), ("batch_wait", "batch_size"):
        if name in options and other not in options and not hasattr(base, name):
            _warn_once(task_name, name, f"makes no batches without {other!r}")
    if options.get("name") and (idle := _find_idle_option(options, base)):  # not in annotations
        _warn_once(task_name, *idle)
    for name, value in options.items():
        if name == "limits" and hasattr(base, name):
            continue
        if name in TASK_OPTIONS:
            check = TASK_OPTIONS[name].check
            if check is not None and value is not None and not check.accepts(value):
                _warn_once(task_name, name, f"should be {check.description}, not {value!r:.80}")
        elif (meant := _suggest_option(name)) and not _is_custom(name, value, base):
            _warn_once(
                task_name,
                name,
                f"has no effect in Leveret: did you mean {meant!r}? If it is your own option, "
                "declare it in the task's base class",
            )


def _find_idle_option(options: Mapping[str, object], base: type) -> tuple[str, str] | None:
    """Return an option that has no effect without another one, and the advice."""

    def has(name: str) -> bool:
        return name in options or bool(getattr(base, name, None))

    if options.get("unique_until") == "start" and not has("unique"):
        return "unique_until", "needs 'unique'. If each call passes unique_key, add unique=None"
    is_split = "limit_by" in options and shared_limits(options.get("limits"))
    if is_split and not (has("at_most") or has("cluster_rate_limit")):
        return "limit_by", "doesn't split a shared limit. Pass it to `app.limit`, or add at_most"
    return None


def warn_about_dropped_options(task_name: str, options: Iterable[str]) -> None:
    """Log the options of `app.task(function, ...)`.

    They apply only in Celery mode. Elsewhere, they could rename the steps of open runs.
    """
    for name in options:
        problem = f"has no effect next to the function. Write app.task({name}=...)({task_name})"
        _warn_once(task_name, name, problem)


def _is_custom(name: str, value: object, base: type) -> bool:
    if callable(getattr(base, name, None)):  # `retry=3` would hide the method
        return callable(value)
    return any(name in {*vars(one), *vars(one).get("__annotations__", ())} for one in base.__mro__)


@lru_cache(1_000)
def _suggest_option(name: str) -> str | None:
    similar = difflib.get_close_matches(
        name.lower(), TASK_OPTIONS, n=1, cutoff=_TYPO_SIMILARITY_MIN
    )
    return _OTHER_NAMES.get(name) or next(iter(similar), None)


@lru_cache(1_000)
def _warn_once(task_name: str, option: str, problem: str) -> None:
    log.warning("the option %r of the task %s %s", option, task_name, problem)
