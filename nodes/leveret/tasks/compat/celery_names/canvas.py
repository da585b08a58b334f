"""The names that programs import from `celery.canvas`."""

from leveret.tasks.sending.canvas import (
    StampingVisitor,
    _chain,
    _chord,
    chain,
    chord,
    chunks,
    group,
    maybe_signature,
    subtask,
    xmap,
    xstarmap,
)
from leveret.tasks.sending.signature import Signature, signature

__all__ = [
    "Signature",
    "StampingVisitor",
    "_chain",
    "_chord",
    "chain",
    "chord",
    "chunks",
    "group",
    "maybe_signature",
    "signature",
    "subtask",
    "xmap",
    "xstarmap",
]
