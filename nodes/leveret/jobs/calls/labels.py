"""Finds calls and runs by their labels."""

from __future__ import annotations

from contextlib import suppress

from leveret.amqp.content_header import find_header
from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import decode_value
from leveret.broker.arguments import decode_arguments
from leveret.catalog.model import Queue
from leveret.task_protocol.keys import fold_uuid
from leveret.task_protocol.labels import (
    LABELS_ARGUMENT,
    LABELS_HEADER,
    Labels,
    decode_labels,
    encode_labels,
)


def call_labels(header: bytes) -> Labels:
    """Return the labels of the call with this content header."""
    with suppress(AmqpError):
        if encoded := find_header(header, LABELS_HEADER.encode()):
            return decode_labels(decode_value(encoded))
    return {}


def run_labels(history: Queue) -> Labels:
    """Return the labels of the run with this history queue."""
    if LABELS_ARGUMENT.encode() not in history.arguments:
        return {}
    return decode_labels(decode_arguments(history.arguments).get(LABELS_ARGUMENT))


class LabelFilter:
    """Matches what has all the wanted labels. Most others are ruled out without decoding."""

    def __init__(self, wanted: Labels) -> None:
        # Somebody may have typed a UUID in capitals.
        self._wanted = {name: {value, fold_uuid(value)} for name, value in wanted.items()}
        self._pairs = [
            encode_labels({name: value}).encode()[1:-1]
            for name, value in wanted.items()
            if value == fold_uuid(value)
        ]

    def matches_call(self, header: bytes) -> bool:
        """Return whether the call with this content header matches."""
        return not self._wanted or (self._may_match(header) and self._has_all(call_labels(header)))

    def matches_run(self, history: Queue) -> bool:
        """Return whether the run with this history queue matches."""
        return not self._wanted or (
            self._may_match(history.arguments) and self._has_all(run_labels(history))
        )

    def _has_all(self, labels: Labels) -> bool:
        return all(labels.get(name) in values for name, values in self._wanted.items())

    def _may_match(self, stored: bytes) -> bool:
        return all(map(stored.__contains__, self._pairs))
