"""Options of calls: what people write, checked and as it is used. Pure."""

from __future__ import annotations

import difflib
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final
from uuid import UUID

from leveret.tasks.exceptions import ImproperlyConfigured

OF_THE_TASK: Final = (
    "queue",
    "exchange",
    "routing_key",
    "priority",
    "serializer",
    "compression",
    "delivery_mode",
    "expires",
    "time_limit",
    "soft_time_limit",
    "ignore_result",
)
"""Options of a call that a task may have as attributes."""
PRIORITY_MAX: Final = 255
NAME_MAX: Final = 255
"""Octets of a name in AMQP."""


def _text(name: str, said: object) -> str:
    if isinstance(said, UUID):
        return str(said)
    if not isinstance(said, str) or len(said.encode(errors="replace")) > NAME_MAX:
        raise TypeError(
            f"the option {name} must be a string of at most {NAME_MAX} bytes, not {said!r:.80}"
        )
    return said


def _place(name: str, said: Any) -> Any:
    """A queue or an exchange, or its name."""
    _text(name, getattr(said, "name", said))
    return said


def _whole(name: str, said: Any) -> int:
    most = PRIORITY_MAX if name == "priority" else 2**31
    try:
        found = int(said)
    except (TypeError, ValueError):
        found = -1
    if not 0 <= found <= most:
        raise ValueError(f"{name} must be a number from 0 to {most}, not {said!r}")
    return found


def _limit(name: str, said: Any) -> float:
    try:
        found = float(said)
    except (TypeError, ValueError):
        found = -1.0
    if not found >= 0:
        raise ValueError(f"{name} must be a number of seconds (0 means no limit), not {said!r}")
    return found


def _links(name: str, said: Any) -> Any:
    for one in said if isinstance(said, list | tuple) else [said]:
        if not isinstance(one, Mapping) or "task" not in one:
            raise TypeError(
                f"{name} must be a signature, such as add.s(), or a list of signatures, not {one!r}"
            )
    return said


def _headers(name: str, said: Any) -> Mapping[str, Any]:
    if not isinstance(said, Mapping) or not all(isinstance(key, str) for key in said):
        raise TypeError(f"{name} must be a dictionary with string keys, but it is {said!r}")
    return said


def delivery_mode(said: object) -> int:
    """Return the number that a way of keeping messages stands for.

    Raises:
        ImproperlyConfigured: it is none.
    """
    if said in ("persistent", 2, "2"):
        return 2
    if said in ("transient", 1, "1"):
        return 1
    raise ImproperlyConfigured(f"delivery_mode must be 'persistent' or 'transient', not {said!r}")


_CHECKS: Final[dict[str, Callable[[str, Any], Any]]] = {
    "delivery_mode": lambda _, said: delivery_mode(said),
    "exchange": _place,
    "headers": _headers,
    "link": _links,
    "link_error": _links,
    "priority": _whole,
    "queue": _place,
    "retries": _whole,
    "routing_key": _text,
    "shadow": _text,
    "soft_time_limit": _limit,
    "task_id": _text,
    "time_limit": _limit,
}


PROPERTIES: Final = ("app_id", "message_id", "timestamp", "type", "user_id")
"""Options that are properties of the message."""
_OTHERS: Final = (
    *PROPERTIES,
    *("add_to_parent", "argsrepr", "chain", "chord", "connection", "correlation_id", "countdown"),
    *("eta", "group_id", "group_index", "immediate", "immutable", "kwargsrepr", "mandatory"),
    *("parent_id", "producer", "publisher", "raise_on_duplicate", "replaced_task_nesting"),
    *("reply_to", "result_cls", "retry", "retry_policy", "root_id", "router", "stamped_headers"),
    *("task_type", "track_called", "unique_for", "unique_key"),
)
_KNOWN: Final = frozenset([*OF_THE_TASK, *_CHECKS, *_OTHERS])
_LIKENESS: Final = 0.85
"""How like an option a name is that must be a slip; others are the program's own."""


@lru_cache(1_000)
def _meant(name: str) -> str | None:
    """The option that somebody means who writes nearly its name."""
    return next(iter(difflib.get_close_matches(name, _KNOWN, 1, _LIKENESS)), None)


def without_slips(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the options that somebody writes with a call.

    Raises:
        TypeError: one of them has nearly the name of another one, which is told.

    Examples:
        >>> without_slips({"cuntdown": 3})
        Traceback (most recent call last):
        TypeError: there is no option 'cuntdown': did you mean 'countdown'?
    """
    for name in options.keys() - _KNOWN:
        if (meant := _meant(name)) and name not in (options.get("stamped_headers") or ()):
            raise TypeError(f"there is no option {name!r}: did you mean {meant!r}?")
    return options


def checked(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a call as they are used; what is None is not said.

    Raises:
        TypeError, ValueError, ImproperlyConfigured: one of them is wrong; the text says how it is
            written.

    Examples:
        >>> checked({"priority": "5", "queue": None, "customer": "hare"})
        {'priority': 5, 'customer': 'hare'}
    """
    return {
        name: _CHECKS[name](name, value) if name in _CHECKS else value
        for name, value in options.items()
        if value is not None
    }
