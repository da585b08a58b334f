"""Reads the signatures of user functions, whose annotations may use undefined names."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Like `inspect.signature`, but keep unresolvable annotations as forward references.

    From Python 3.14 on, an annotation may use a name that is imported only for type checkers.
    """
    if sys.version_info >= (3, 14):
        from annotationlib import Format  # noqa: PLC0415 - only there

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)


def is_from_kombu(value: object) -> bool:
    """Return whether `value` is an object of the real kombu or of py-amqp."""
    return any(base.__module__.startswith(("kombu.", "amqp.")) for base in type(value).__mro__)
