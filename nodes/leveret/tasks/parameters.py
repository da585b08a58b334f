"""Reads the parameters of a program's function, whose annotations may name what isn't imported."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Do as `inspect.signature`, but leave annotations that can't be evaluated as references.

    From Python 3.14 on, an annotation may use a name that is imported only for type checkers.
    """
    if sys.version_info >= (3, 14):
        from annotationlib import Format  # noqa: PLC0415 - only there

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)
