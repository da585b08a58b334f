"""How a call of `django.tasks`, and its states, say when and with which options it was enqueued."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

ENQUEUED_HEADER: Final = "x-django-enqueued"
ENQUEUED_FIELD: Final = "enqueued"
"""The field of a state that repeats the header, beside the extended fields."""


def enqueued_field(call_headers: Mapping[str, Any]) -> dict[str, Any]:
    """Return that field for a call with these headers, or nothing if it isn't Django's."""
    enqueued = call_headers.get(ENQUEUED_HEADER)
    return {ENQUEUED_FIELD: enqueued} if enqueued else {}
