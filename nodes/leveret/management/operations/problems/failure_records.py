"""Reads and groups the failed calls that workers have stored."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from leveret.amqp.content_header import find_header
from leveret.amqp.delivery import Record
from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import decode_value
from leveret.broker.queues.actions.criteria import CriteriaMatcher, SearchCriteria
from leveret.task_protocol.calls import REPR_LENGTH_MAX
from leveret.task_protocol.failures import FAILURE_HEADER

_ShortText = Annotated[str, msgspec.Meta(max_length=1_000)]
_DECODING_WORK_UNITS: Final = 4


class FailedCall(msgspec.Struct, kw_only=True):
    """A kept call. `args` and `kwargs` are short forms for people; the message has them in full."""

    at_ms: Annotated[int, msgspec.Meta(ge=0, le=1 << 47)] = 0
    task: _ShortText = "unknown"
    error: _ShortText = "unknown"
    message: _ShortText = ""
    traceback: Annotated[str, msgspec.Meta(max_length=10_000)] = ""
    worker: str = ""
    retries: int = 0
    exchange: str = ""
    routing_key: str = ""
    id: str = ""
    args: str = ""
    kwargs: str = ""


class FailureGroup(msgspec.Struct):
    """The calls of one task that failed with one type of error, and the latest error's text."""

    queue: str
    task: str
    error: str
    first_ms: int
    last_ms: int = 0
    count: int = 0
    message: str = ""


class FailureFilter(msgspec.Struct, frozen=True):
    """Which failed calls to select. Empty values match all."""

    task: str = ""
    error: str = ""
    text: str = ""
    newer_than_s: float | None = None
    older_than_s: float | None = None


class FailureMatcher(CriteriaMatcher):
    """Groups the calls that match during a search, and describes the first `details` of them."""

    def __init__(self, queue: str, wanted: FailureFilter, now_ms: int, details: int = 0) -> None:
        super().__init__(SearchCriteria(text=wanted.text))
        self._queue = queue
        self._wanted = wanted
        self._now_ms = now_ms
        self._details = details
        self.groups: dict[tuple[str, str], FailureGroup] = {}
        self.calls: list[FailedCall] = []

    def matches(self, record: memoryview, arrived_ms: int | None) -> bool:
        """Return whether a stored call matches, and if so, count it."""
        if not super().matches(record, arrived_ms):
            return False
        header = Record(record).header
        wanted = self._wanted
        self.work_done += _DECODING_WORK_UNITS + len(header) // 256
        try:
            call = msgspec.json.decode(header_text(header, FAILURE_HEADER), type=FailedCall)
        except (ValueError, RecursionError):  # anybody who may publish can put a message here
            call = FailedCall(at_ms=arrived_ms or 0)
        age_s = (self._now_ms - call.at_ms) / 1000
        if (
            wanted.task not in {"", call.task}
            or wanted.error not in {"", call.error}
            or (wanted.newer_than_s is not None and age_s > wanted.newer_than_s)
            or (wanted.older_than_s is not None and age_s < wanted.older_than_s)
        ):
            return False
        key = call.task, call.error
        group = self.groups.setdefault(key, FailureGroup(self._queue, *key, call.at_ms))
        group.count += 1
        group.last_ms = call.at_ms
        group.message = call.message
        if len(self.calls) < self._details:
            call.id, call.args, call.kwargs = (
                header_text(header, name)[:REPR_LENGTH_MAX]
                for name in ("id", "argsrepr", "kwargsrepr")
            )
            self.calls.append(call)
        return True


def header_text(header: bytes, name: str) -> str:
    """Return the value of a message header as text, or "" if it is missing."""
    try:
        encoded = find_header(header, name.encode())
        return str(decode_value(encoded)) if encoded else ""
    except AmqpError:
        return ""
