"""Validation of policies. No I/O.

The error texts are those of RabbitMQ 3.10.8, including their Erlang terms, because scripts match on
them. Keys from later versions are accepted too, with texts in the same style.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final, get_args

import msgspec

from leveret.broker.arguments import DURABILITY_MODES, OVERFLOW_MODES, QUEUE_MODES, is_valid_rate
from leveret.broker.patterns import Pattern
from leveret.catalog.model import ApplyTo

POLICY_NUMBER_MAX: Final = 2**63 - 1
"""The largest count or duration that can be stored."""
SEGMENT_BYTES_MAX: Final = 3_000_000_000

_MAX_AGE_PATTERN = re.compile(r"[0-9]+[YMDhms]")


class PolicyRefused(Exception):
    """The policy is invalid. The text is RabbitMQ's."""


def parse_definition(text: str) -> dict[str, object]:
    """Parse a policy definition from JSON.

    Raises:
        PolicyRefused: it is not JSON, or not an object.
    """
    try:
        return msgspec.json.decode(text, type=dict[str, object])
    except msgspec.ValidationError:
        raise PolicyRefused(
            'the definition must be a JSON object, such as {"max-length":100}'
        ) from None
    except (msgspec.DecodeError, RecursionError, ValueError) as error:
        raise PolicyRefused(f"JSON decoding error. Reason: {error}") from None


def encode_definition(definition: Mapping[str, object]) -> bytes:
    """Encode a definition for the catalog. Equal definitions give equal bytes."""
    return msgspec.json.encode(definition, order="sorted")


def check_policy(
    *,
    pattern: str,
    apply_to: str,
    definition: Mapping[str, object],
    is_operator: bool,
    allows_unknown: bool = False,
) -> None:
    """Validate a policy.

    allows_unknown: accept settings that Leveret doesn't know.

    Raises:
        PolicyRefused: describes the first problem found.
    """
    problem = (
        _pattern_problem(pattern)
        or _apply_to_problem(apply_to)
        or _definition_problem(definition, is_operator=is_operator, allows_unknown=allows_unknown)
    )
    if problem is not None:
        raise PolicyRefused(f"Validation failed\n\n{problem}\n")


def _pattern_problem(pattern: str) -> str | None:
    try:
        Pattern(pattern)
    except ValueError as error:
        text, position = error.args
        return (
            "pattern should be regular expression but is invalid:"
            f" {{{msgspec.json.encode(text).decode()},{position}}}"
        )
    return None


def _apply_to_problem(apply_to: str) -> str | None:
    kinds = get_args(ApplyTo)
    if apply_to in kinds:
        return None
    known = ", ".join(f"'{kind}'" for kind in kinds if kind != "all")
    return f"apply-to '{apply_to}' unrecognised; should be {known} or 'all'"


def unknown_settings(definition: Mapping[str, object], *, is_operator: bool) -> list[str]:
    """Return the sorted keys of `definition` that this kind of policy doesn't support."""
    return sorted(
        definition.keys() - (_OPERATOR_POLICY_CHECKS if is_operator else _USER_POLICY_CHECKS).keys()
    )


def _definition_problem(
    definition: Mapping[str, object], *, is_operator: bool, allows_unknown: bool
) -> str | None:
    if not definition:
        return "no policy provided"
    checks = _OPERATOR_POLICY_CHECKS if is_operator else _USER_POLICY_CHECKS
    known = {key: definition[key] for key in sorted(definition) if key in checks}
    for key, value in known.items():
        problem = checks[key](value)
        if problem is not None:
            return f"{_erlang_term(value)} {problem}"
    if sum(key.startswith("federation-upstream") for key in known) > 1:
        return (
            "cannot specify federation-upstream, federation-upstream-set or "
            "federation-upstream-pattern together"
        )
    problem = _mirroring_problem(known)
    if problem is not None:
        return problem
    unknown = unknown_settings(definition, is_operator=is_operator)
    if unknown and not allows_unknown:
        pairs = ",".join(
            f"{{{_erlang_term(key)},{_erlang_term(definition[key])}}}" for key in unknown
        )
        return f"[{pairs}] are not recognised policy settings"
    return None


def _mirroring_problem(definition: Mapping[str, object]) -> str | None:
    """Check the `ha-*` settings of mirrored queues, which depend on each other."""
    ha_settings = {key: value for key, value in definition.items() if key.startswith("ha-")}
    if not ha_settings:
        return None
    if "ha-mode" not in ha_settings:
        return (
            "ha-mode must be specified to specify ha-params, ha-sync-mode or ha-promote-on-shutdown"
        )
    has_parameters, parameters = "ha-params" in ha_settings, ha_settings.get("ha-params")
    given = _erlang_term(parameters) if has_parameters else "none"
    problem = None
    match ha_settings["ha-mode"]:
        case "all" if has_parameters:
            problem = 'ha-mode="all" does not take parameters'
        case "exactly" if not _is_int_at_least(1)(parameters):
            problem = f'ha-mode="exactly" takes an integer, {given} given'
        case "nodes" if not isinstance(parameters, list):
            problem = f'ha-mode="nodes" takes a list, {given} given'
        case "nodes" if not parameters:
            problem = 'ha-mode="nodes" list must be non-empty'
        case "nodes" if isinstance(parameters, list) and (others := _non_strings(parameters)):
            problem = (
                f'ha-mode="nodes" takes a list of strings, {_erlang_term(others)} was not a string'
            )
    for key, one, other in (
        ("ha-sync-mode", "manual", "automatic"),
        ("ha-promote-on-shutdown", "always", "when-synced"),
        ("ha-promote-on-failure", "always", "when-synced"),
    ):
        if problem is None and key in ha_settings and ha_settings[key] not in (one, other):
            problem = f'{key} must be "{one}" or "{other}", got {_erlang_term(ha_settings[key])}'
    size = ha_settings.get("ha-sync-batch-size", 1)
    if problem is None and not _is_int_at_least(1)(size):
        problem = f"ha-sync-batch-size takes an integer greater than 0, {_erlang_term(size)} given"
    return problem


def _non_strings(values: list[object]) -> list[object]:
    return [value for value in values if not isinstance(value, str)]


def _is_int_at_least(minimum: int, *, maximum: int | None = None) -> Callable[[object], bool]:
    def is_valid(value: object) -> bool:
        return (
            isinstance(value, int)
            and not isinstance(value, bool)
            and value >= minimum
            and (maximum is None or value <= maximum)
        )

    return is_valid


def _is_one_of(*allowed: object) -> Callable[[object], bool]:
    def is_valid(value: object) -> bool:
        return any(type(value) is type(one) and value == one for one in allowed)

    return is_valid


def _is_string(value: object) -> bool:
    return isinstance(value, str)


def _is_pattern(value: object) -> bool:
    return isinstance(value, str) and _pattern_problem(value) is None


def _is_header_name(value: object) -> bool:
    return isinstance(value, str) and bool(value)


def _is_age(value: object) -> bool:
    return isinstance(value, str) and _MAX_AGE_PATTERN.fullmatch(value) is not None


def _is_percentage(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and 0 <= value <= 100


def _is_anything(_: object) -> bool:
    return True


def _make_check(is_valid: Callable[[object], bool], problem: str) -> Callable[[object], str | None]:
    def check(value: object) -> str | None:
        return None if is_valid(value) else problem

    return check


_SHARED_CHECKS: Final = {
    # RabbitMQ 4 has a default delivery limit, and a negative one turns it off.
    "delivery-limit": _make_check(
        _is_int_at_least(-POLICY_NUMBER_MAX), "is not a valid delivery limit"
    ),
    "expires": _make_check(_is_int_at_least(1), "is not a valid queue expiry"),
    "max-in-memory-bytes": _make_check(
        _is_int_at_least(0), "is not a valid maximum memory in bytes"
    ),
    "max-in-memory-length": _make_check(
        _is_int_at_least(0), "is not a valid maximum memory in bytes"
    ),
    "max-length": _make_check(_is_int_at_least(0), "is not a valid maximum length"),
    "max-length-bytes": _make_check(_is_int_at_least(0), "is not a valid maximum length in bytes"),
    "message-ttl": _make_check(_is_int_at_least(0), "is not a valid message TTL"),
    # Added after RabbitMQ 3.10.
    "consumer-timeout": _make_check(_is_int_at_least(0), "is not a valid consumer timeout"),
    "overflow": _make_check(_is_one_of(*OVERFLOW_MODES), "is not a valid overflow value"),
    "system-max-length": _make_check(_is_int_at_least(0), "is not a valid maximum length"),
    "system-max-length-bytes": _make_check(
        _is_int_at_least(0), "is not a valid maximum length in bytes"
    ),
    "target-group-size": _make_check(_is_int_at_least(1), "is not a valid target group size"),
    "trace": _make_check(_is_percentage, "is not a percentage of messages to trace, from 0 to 100"),
}
"""The validators for the keys that both user and operator policies support.

A validator returns None for a valid value, and otherwise the end of the error message."""

_OPERATOR_POLICY_CHECKS: Final = _SHARED_CHECKS

_USER_POLICY_CHECKS: Final = {
    **_SHARED_CHECKS,
    "alternate-exchange": _make_check(_is_string, "is not a valid alternate exchange name"),
    "dead-letter-exchange": _make_check(_is_string, "is not a valid dead letter exchange name"),
    "dead-letter-routing-key": _make_check(_is_string, "is not a valid dead letter routing key"),
    "dead-letter-strategy": _make_check(
        _is_one_of("at-most-once", "at-least-once"), "is not a valid dead letter strategy"
    ),
    "federation-upstream": _make_check(_is_string, "is not a valid federation upstream name"),
    "federation-upstream-set": _make_check(
        _is_string, "is not a valid federation upstream set name"
    ),
    "federation-upstream-pattern": _make_check(_is_pattern, "is not a valid regular expression"),
    "ha-mode": _make_check(_is_one_of("all", "exactly", "nodes"), "is not a valid ha-mode value"),
    # `_mirroring_problem` validates the remaining `ha-*` settings.
    "ha-params": _make_check(_is_anything, ""),
    "ha-promote-on-failure": _make_check(_is_anything, ""),
    "ha-promote-on-shutdown": _make_check(_is_anything, ""),
    "ha-sync-batch-size": _make_check(_is_anything, ""),
    "ha-sync-mode": _make_check(_is_anything, ""),
    "initial-cluster-size": _make_check(_is_int_at_least(0), "is not a valid cluster size"),
    "max-age": _make_check(_is_age, "is not a valid max age"),
    "queue-leader-locator": _make_check(
        _is_one_of("client-local", "balanced", "random", "least-leaders"),
        "is not a valid queue leader locator value",
    ),
    "queue-master-locator": _make_check(
        _is_one_of("min-masters", "client-local", "random"), "invalid queue-master-locator value"
    ),
    "queue-mode": _make_check(_is_one_of(*QUEUE_MODES), "is not a valid queue-mode value"),
    "queue-version": _make_check(_is_one_of(1, 2), "is not a valid queue-version value"),
    "stream-max-segment-size-bytes": _make_check(
        _is_int_at_least(0, maximum=SEGMENT_BYTES_MAX), "is not a valid segment size"
    ),
    # Added after RabbitMQ 3.10.
    "consumer-disconnected-timeout": _make_check(
        _is_int_at_least(0), "is not a valid consumer disconnected timeout"
    ),
    "durability": _make_check(_is_one_of(*DURABILITY_MODES), "is not a valid durability"),
    "delayed-retry-max": _make_check(_is_int_at_least(0), "is not a valid delayed retry maximum"),
    "delayed-retry-min": _make_check(_is_int_at_least(0), "is not a valid delayed retry minimum"),
    "delayed-retry-type": _make_check(
        _is_one_of("disabled", "all", "failed", "returned"), "is not a valid delayed retry type"
    ),
    "stream-compact": _make_check(_is_one_of(True, False), "is not true or false"),
    "stream-delete-retention": _make_check(_is_int_at_least(0), "is not a valid time in ms"),
    "group-by": _make_check(_is_header_name, "is not a valid header name"),
    "group-limit": _make_check(_is_int_at_least(1), "is not a valid limit per group"),
    "group-rate": _make_check(is_valid_rate, "is not a valid number of messages per second"),
    "stream-filter-size-bytes": _make_check(
        _is_int_at_least(16, maximum=255), "is not a valid stream filter size"
    ),
}


def _erlang_term(value: object) -> str:
    """Format a JSON value as Erlang would print it."""
    match value:
        case None:
            return "null"
        case bool():
            return "true" if value else "false"
        case str():
            return f"<<{msgspec.json.encode(value).decode()}>>"
        case list():
            return f"[{','.join(map(_erlang_term, value))}]"
        case dict():
            pairs = [f"{_erlang_term(key)} => {_erlang_term(value[key])}" for key in sorted(value)]
            return f"#{{{','.join(pairs)}}}"
    return str(value)
