"""Combines a user policy, an operator policy and a declaration's arguments. No I/O.

For numbers the smallest wins, so that users can't exceed an operator's limit. For other values an
argument overrides the operator policy, which overrides the user policy.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from leveret.broker.settings.checks import POLICY_NUMBER_MAX

EMPTY_DEFINITION: Final[Mapping[str, object]] = {}


def merge_policies(
    policy: Mapping[str, object] = EMPTY_DEFINITION,
    operator_policy: Mapping[str, object] = EMPTY_DEFINITION,
) -> dict[str, object]:
    """Combine the definitions of a user policy and an operator policy into one."""
    merged = {**policy, **operator_policy}
    for key in policy.keys() & operator_policy.keys():
        number = stricter_limit(_as_int(policy[key]), _as_int(operator_policy[key]))
        if number is not None:
            merged[key] = number
    return {key: merged[key] for key in sorted(merged)}


def effective_number(
    arguments: Mapping[str, object], definition: Mapping[str, object], key: str
) -> int | None:
    """Return the effective value of the numeric argument `key` ("x-…"), or None.

    definition: the merged definition of the applicable policies.
    """
    number = stricter_limit(
        _as_int(arguments.get(key)), _as_int(definition.get(key.removeprefix("x-")))
    )
    return None if number is None else min(number, POLICY_NUMBER_MAX)


def effective_string(
    arguments: Mapping[str, object], definition: Mapping[str, object], key: str
) -> str | None:
    """Return the effective value of the string argument `key` ("x-…"), or None."""
    value = arguments.get(key, definition.get(key.removeprefix("x-")))
    return None if value is None else str(value)


def stricter_limit(one: int | None, other: int | None) -> int | None:
    """Return the stricter of two limits. A negative number or None means no limit."""
    if one is None or other is None:
        return other if one is None else one
    return max(one, other) if one < 0 or other < 0 else min(one, other)


def _as_int(value: object) -> int | None:
    if isinstance(value, bool) or not isinstance(value, int):
        return None
    return int(value)
