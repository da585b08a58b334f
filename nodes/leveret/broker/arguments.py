"""Validation and equivalence checks for the arguments of declarations. No I/O.

The error texts are those of RabbitMQ 4.0.5, because clients' test suites match on them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Final

from leveret.amqp import errors
from leveret.amqp.fields import Long, Timestamp, TypedInt, Value, decode_table
from leveret.catalog.delay_queues import DELAYED_MESSAGE

from . import stream_arguments
from .routing.delays import DURATION_MAX_MS
from .routing.exchange_types import (
    CONSISTENT_HASH,
    DELAYED_TYPE_ARGUMENT,
    EXCHANGE_TYPES,
    FEDERATION_UPSTREAM,
    check_hash_exchange,
    effective_type,
)
from .wire_types import field_values_equal, wire_type

QUEUE_TYPES: Final = frozenset({"classic", "quorum", stream_arguments.STREAM})
OVERFLOW_MODES: Final = frozenset({"drop-head", "reject-publish", "reject-publish-dlx"})
RETRY_TYPES: Final = frozenset({"disabled", "all", "failed", "returned"})
QUEUE_MODES: Final = frozenset({"default", "lazy"})
QUEUE_VERSIONS: Final = frozenset({1, 2})
DEAD_LETTER_STRATEGIES: Final = frozenset({"at-most-once", "at-least-once"})
DURABILITY_MODES: Final = frozenset({"synced", "written"})
LEADER_LOCATORS: Final = frozenset({"client-local", "balanced", "random", "least-leaders"})


def decode_arguments(data: bytes) -> Mapping[str, object]:
    """Decode an arguments table as stored in the catalog. Empty bytes mean no arguments."""
    return decode_table(data, 0)[0] if data else {}


def _check_integer(value: object) -> str | None:
    if isinstance(value, bool | Timestamp) or not isinstance(value, int):
        return f'"expected integer, got {wire_type(value)}"'
    return None


def _check_non_negative(value: object) -> str | None:
    problem = _check_integer(value)
    if problem is None and int(value) < 0:  # type: ignore[call-overload]
        return f"{{value_negative,{value:d}}}"
    return problem


def _check_positive(value: object) -> str | None:
    problem = _check_non_negative(value)
    return "{value_zero,0}" if problem is None and value == 0 else problem


def _check_expires(value: object) -> str | None:
    problem = _check_positive(value)
    if problem is None and int(value) > DURATION_MAX_MS:  # type: ignore[call-overload]
        return f"{{value_too_large,{value:d}}}"
    return problem


def _unacceptable_type_error(value: object) -> str:
    return f"{{unacceptable_type,{wire_type(value)}}}"


def _check_string(value: object) -> str | None:
    return None if isinstance(value, str) else _unacceptable_type_error(value)


def _check_boolean(value: object) -> str | None:
    return None if isinstance(value, bool) else _unacceptable_type_error(value)


def is_valid_rate(value: object) -> bool:
    """Return whether `value` can be a number of messages per second."""
    is_number = isinstance(value, int | float | Decimal) and not isinstance(value, bool)
    return is_number and 0 < value < 2**63  # type: ignore[operator]


def _check_rate(value: object) -> str | None:
    return None if is_valid_rate(value) else '"expected a positive number of messages per second"'


def _check_header_name(value: object) -> str | None:
    return _check_string(value) or (None if value else '"expected the name of a header"')


def _check_priority(value: object) -> str | None:
    problem = _check_non_negative(value)
    if problem is None and int(value) > 255:  # type: ignore[call-overload]
        return f"{{max_value_exceeded,{value:d}}}"
    return problem


def _make_choice_validator(allowed: frozenset[str], problem: str) -> Callable[[object], str | None]:
    """Return a validator that accepts only the strings in `allowed`.

    For any other string, the validator returns `problem` with `{}` replaced by that string.
    """

    def check(value: object) -> str | None:
        return _check_string(value) or (
            None if value in allowed else problem.replace("{}", str(value))
        )

    return check


def _check_queue_version(value: object) -> str | None:
    return _check_non_negative(value) or (
        None if value in QUEUE_VERSIONS else f"\"unsupported queue version '{value:d}'\""
    )


_QUEUE_ARGUMENT_VALIDATORS: Final[dict[str, Callable[[object], str | None]]] = {
    "x-expires": _check_expires,
    "x-message-ttl": _check_non_negative,
    "x-dead-letter-routing-key": _check_string,
    "x-max-length": _check_non_negative,
    "x-max-length-bytes": _check_non_negative,
    "x-max-priority": _check_priority,
    "x-overflow": _make_choice_validator(OVERFLOW_MODES, "invalid_overflow"),
    "x-queue-mode": _make_choice_validator(QUEUE_MODES, "\"unsupported queue mode '{}'\""),
    "x-single-active-consumer": _check_boolean,
    "x-queue-type": _make_choice_validator(QUEUE_TYPES, "\"unsupported queue type '{}'\""),
    "x-queue-version": _check_queue_version,
    "x-delivery-limit": _check_integer,
    "x-consumer-timeout": _check_non_negative,
    "x-durability": _make_choice_validator(DURABILITY_MODES, "invalid_durability"),
    "x-delayed-retry-type": _make_choice_validator(RETRY_TYPES, "invalid_delayed_retry_type"),
    "x-delayed-retry-min": _check_non_negative,
    "x-delayed-retry-max": _check_non_negative,
    "x-group-by": _check_header_name,
    "x-group-limit": _check_positive,
    "x-group-rate": _check_rate,
    "x-max-age": stream_arguments.check_max_age,
    "x-stream-max-segment-size-bytes": _check_non_negative,
    "x-stream-compact": _check_boolean,
    "x-stream-delete-retention": _check_non_negative,
    "x-initial-cluster-size": _check_positive,
    "x-quorum-initial-group-size": _check_positive,
    "x-dead-letter-strategy": _make_choice_validator(
        DEAD_LETTER_STRATEGIES, "invalid_dlx_strategy"
    ),
    "x-queue-leader-locator": _make_choice_validator(LEADER_LOCATORS, "invalid_queue_locator_arg"),
}
"""The validators of known queue arguments, in checking order. Unknown arguments are stored but
ignored."""

_TYPE_BY_CHECK: Final[Mapping[object, type]] = {
    _check_boolean: bool,
    _check_rate: float,
    **dict.fromkeys((_check_integer, _check_non_negative, _check_positive), int),
    **dict.fromkeys((_check_expires, _check_priority, _check_queue_version), int),
}
QUEUE_ARGUMENT_TYPES: Final[Mapping[str, type]] = {
    **{name: _TYPE_BY_CHECK.get(check, str) for name, check in _QUEUE_ARGUMENT_VALIDATORS.items()},
    "x-dead-letter-exchange": str,
    "x-stream-filter-size-bytes": int,
}
"""The type of each queue argument, for the protocols whose clients send only strings."""

EQUIVALENCE_KEYS: Final = (
    *_QUEUE_ARGUMENT_VALIDATORS,
    "x-dead-letter-exchange",
    "x-queue-master-locator",
)
_NOT_COMPARED: Final = {
    "classic": {"x-dead-letter-strategy", "x-delivery-limit", "x-quorum-initial-group-size"},
    "quorum": {"x-max-priority", "x-queue-master-locator", "x-queue-mode", "x-queue-version"},
    "stream": stream_arguments.UNSUPPORTED_STREAM_ARGUMENTS,
}
_ONLY_COMPARED_IN_STREAMS: Final = {
    "x-initial-cluster-size",
    *stream_arguments.STREAM_ONLY_ARGUMENTS,
}
_REDECLARATION_KEYS: Final[Mapping[object, tuple[str, ...]]] = {
    kind: tuple(
        key
        for key in EQUIVALENCE_KEYS
        if key not in {*ignored, "x-consumer-timeout"}
        and (kind == "stream" or key not in _ONLY_COMPARED_IN_STREAMS)
    )
    for kind, ignored in _NOT_COMPARED.items()
}
"""The compared arguments by queue type: those that RabbitMQ compares, and our own."""

DEFAULT_ARGUMENTS: Final[Mapping[str, object]] = {"x-queue-type": "classic"}
"""Default values of arguments. Omitting such an argument is equivalent to passing its default."""


def check_queue_arguments(
    arguments: Mapping[str, object],
    *,
    name: str,
    vhost: str,
    durable: bool,
    exclusive: bool,
    auto_delete: bool = False,
) -> None:
    """Validate the arguments of a queue.declare. `name` is empty for a server-named queue.

    Raises:
        AmqpError: 406 with RabbitMQ's text.
    """
    where = f"for queue '{name}' in vhost '{vhost}'"
    check_exchange_name(arguments, "x-dead-letter-exchange", f"queue '{name}' in vhost '{vhost}'")
    stream_arguments.check_supported_arguments(arguments, name=name, vhost=vhost)
    for key, check in _QUEUE_ARGUMENT_VALIDATORS.items():
        if key in arguments:
            problem = check(arguments[key])
            if problem is not None:
                raise errors.precondition_failed(f"invalid arg '{key}' {where}: {problem}")
    if "x-dead-letter-routing-key" in arguments and "x-dead-letter-exchange" not in arguments:
        problem = "routing_key_but_no_dlx_defined"
        raise errors.precondition_failed(
            f"invalid arg 'x-dead-letter-routing-key' {where}: {problem}"
        )
    if arguments.get("x-queue-type") == stream_arguments.STREAM:
        stream_arguments.check_stream_properties(
            arguments, where=where, durable=durable, exclusive=exclusive, auto_delete=auto_delete
        )
    if arguments.get("x-queue-type") == "quorum":
        if name == "":
            raise errors.precondition_failed(
                "Cannot declare a server-named queue for type rabbit_quorum_queue"
            )
        if not durable:
            raise errors.precondition_failed(f"invalid property 'non-durable' {where}")
        if exclusive:
            raise errors.precondition_failed(f"invalid property 'exclusive-owner' {where}")


def parse_rate(text: str) -> Value:
    """Return a number from a protocol that has only strings. Invalid text stays text."""
    with suppress(ValueError):
        return Long(text) if text.isdecimal() and len(text) < 19 else float(text)
    return text


def check_exchange_name(arguments: Mapping[str, object], key: str, where: str) -> None:
    """Check that the argument `key`, if present, is a string and so can name an exchange.

    Raises:
        AmqpError: 406 if it is not a string.
    """
    if key in arguments and not isinstance(arguments[key], str):
        raise errors.precondition_failed(
            f"invalid type '{wire_type(arguments[key])}' for arg '{key}' in {where}"
        )


def with_default_queue_type(
    arguments: Mapping[str, Value],
    default: str,
    *,
    durable: bool,
    exclusive: bool,
    auto_delete: bool,
    current: Mapping[str, object] | None,
) -> Mapping[str, Value]:
    """Add the virtual host's default queue type to the arguments of a queue.declare.

    default: the virtual host's default queue type, or "".
    current: the arguments of the existing queue with that name, if any. An existing queue keeps its
        type, even if the default has changed since it was created.
    """
    if not default or "x-queue-type" in arguments:
        return arguments
    if current is not None:
        current_type = current.get("x-queue-type")
        return (
            {**arguments, "x-queue-type": current_type}
            if isinstance(current_type, str)
            else arguments
        )
    if default != "classic" and (not durable or exclusive or auto_delete):
        # The default type doesn't apply to transient, exclusive or auto-delete queues.
        return arguments
    return {**arguments, "x-queue-type": default}


def check_exchange_type(exchange_type: str) -> None:
    """Refuse an unknown exchange type with 406."""
    if exchange_type not in {*EXCHANGE_TYPES, DELAYED_MESSAGE, FEDERATION_UPSTREAM}:
        problem = "unknown" if exchange_type else "invalid"
        raise errors.precondition_failed(f"{problem} exchange type '{exchange_type}'")


def check_exchange_declaration(exchange_type: str, arguments: Mapping[str, object]) -> None:
    """Validate the type of an exchange.declare and the arguments that the type needs.

    Raises:
        AmqpError: 406 if the type is unknown, or a delayed or hash exchange has bad arguments.
    """
    check_exchange_type(exchange_type)
    if (
        exchange_type == DELAYED_MESSAGE
        and effective_type(exchange_type, arguments) not in EXCHANGE_TYPES
    ):
        raise errors.precondition_failed(
            f"Invalid argument, '{DELAYED_TYPE_ARGUMENT}' must be an existing exchange type"
        )
    if effective_type(exchange_type, arguments) == CONSISTENT_HASH:
        try:
            check_hash_exchange(arguments)
        except ValueError as error:
            raise errors.precondition_failed(str(error)) from None


def check_equivalent_properties(
    kind: str,
    name: str,
    vhost: str,
    *,
    requested: Mapping[str, object],
    current: Mapping[str, object],
) -> None:
    """Check that a redeclaration has the same properties as the existing resource.

    kind: "queue" or "exchange".

    Raises:
        AmqpError: 406, naming the first property that differs.
    """
    for key, value in requested.items():
        if value != current[key]:
            raise errors.precondition_failed(
                f"inequivalent arg '{key}' for {kind} '{name}' in vhost '{vhost}': "
                f"received '{_format_value(value)}' but current is '{_format_value(current[key])}'"
            )


def check_equivalent_arguments(
    kind: str,
    name: str,
    vhost: str,
    *,
    requested: Mapping[str, object],
    current: Mapping[str, object],
    keys: tuple[str, ...] = (),
) -> None:
    """Check that a redeclaration has the same known arguments as the existing resource.

    keys: the arguments to compare. By default, they depend on the type of the existing queue.

    Raises:
        AmqpError: 406, naming the first argument that differs.
    """
    keys = keys or _REDECLARATION_KEYS.get(current.get("x-queue-type", "classic"), EQUIVALENCE_KEYS)
    for key in filter({*requested, *current}.__contains__, keys):
        if is_equivalent_argument(key, requested, current):
            continue
        received, present = _describe_argument(requested, key), _describe_argument(current, key)
        if key in DEFAULT_ARGUMENTS or (key in requested and key in current):
            received, present = (
                f"'{_format_value(table.get(key, DEFAULT_ARGUMENTS.get(key)))}'"
                for table in (requested, current)
            )
        raise errors.precondition_failed(
            f"inequivalent arg '{key}' for {kind} '{name}' in vhost '{vhost}': "
            f"received {received} but current is {present}"
        )


def is_equivalent_argument(
    key: str, one: Mapping[str, object], other: Mapping[str, object]
) -> bool:
    """Return whether two declarations agree on the argument `key`, allowing for defaults."""
    if key in one and key in other:
        return field_values_equal(one[key], other[key])
    if key not in one and key not in other:
        return True
    return key in DEFAULT_ARGUMENTS and {**one, **other}[key] == DEFAULT_ARGUMENTS[key]


def _describe_argument(arguments: Mapping[str, object], key: str) -> str:
    if key not in arguments:
        return "none"
    value = arguments[key]
    return f"the value '{_format_value(value)}' of type '{wire_type(value)}'"


def _format_value(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, TypedInt):
        return str(int(value))
    if isinstance(value, bytes):
        return value.decode("utf-8", "surrogateescape")
    return str(value)
