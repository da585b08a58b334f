"""The node's own OpenTelemetry spans, for messages whose `traceparent` is sampled. Pure.

The node doesn't change messages, so its spans and those of consumers are all children of the
publisher's span. The history of a workflow's run gets none, because workers read it repeatedly.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from leveret.amqp.delivery import places_of
from leveret.histories.records import is_history

from .archive import Kind
from .marks import Octets

TRACEPARENT: Final = b"\x0btraceparentS"
WAITING_MAX: Final = 20_000
"""Spans that wait for the collector or for an ack. Further ones are dropped."""

_SAMPLED: Final = re.compile(
    TRACEPARENT + rb"\0\0\0\x3700-([0-9a-f]{32})-([0-9a-f]{16})-[0-9a-f][13579bdf]"
)
_NAMES: Final = {"published": "enqueue", "unroutable": "route", "refused": "enqueue"}
_ERRORS: Final = frozenset(
    {"refused", "unroutable", "returned", "timed_out", "rejected", "dead_lettered", "dropped"}
)
_INTERNAL, _ERROR = 1, 2


class Span(NamedTuple):
    """One step of a message inside the broker."""

    trace_id: bytes
    parent_id: bytes
    name: str
    vhost: str
    destination: str
    outcome: str
    began_ms: int
    ended_ms: int


class Spans:
    """Collects spans until they are exported."""

    def __init__(self, random_bytes: Callable[[int], bytes]) -> None:
        self._random_bytes = random_bytes
        self.ended: list[Span] = []
        self._held: dict[tuple[int, int], Span] = {}

    def add(
        self, at_ms: int, kind: Kind, vhost: str, destination: str, records: Iterable[Octets]
    ) -> None:
        """Add a span without a duration for each sampled message."""
        for record in () if is_history(destination) else records:
            if found := _SAMPLED.search(record, 0, places_of(record)[1]):
                name = _NAMES.get(kind, "remove")
                self._end(Span(found[1], found[2], name, vhost, destination, kind, at_ms, at_ms))

    def delivered(
        self,
        at_ms: int,
        uid: int,
        vhost: str,
        queue: str,
        messages: Iterable[tuple[int, Octets, bool]],
        *,
        is_held: bool,
    ) -> None:
        """Begin the spans that last until their messages are settled."""
        for sequence, record, _ in () if is_history(queue) else messages:
            if found := _SAMPLED.search(record, 0, places_of(record)[1]):
                span = Span(found[1], found[2], "deliver", vhost, queue, "delivered", at_ms, at_ms)
                if not is_held:
                    self._end(span)
                    continue
                if len(self._held) >= WAITING_MAX:
                    self._held.clear()
                self._held[uid, sequence] = span

    def settled(self, at_ms: int, kind: Kind, uid: int, sequences: Iterable[int]) -> None:
        """End the spans of deliveries."""
        for sequence in sequences if self._held else ():
            if span := self._held.pop((uid, sequence), None):
                name = "process" if kind == "processed" else span.name
                self._end(span._replace(name=name, outcome=kind, ended_ms=at_ms))

    def _end(self, span: Span) -> None:
        if len(self.ended) < WAITING_MAX:
            self.ended.append(span)

    def take(self, count: int, node: str) -> dict[str, Any]:
        """Remove the oldest spans, and return them as a request of OTLP in its JSON form."""
        taken, self.ended = self.ended[:count], self.ended[count:]
        resource = _attributes({"service.name": "leveret", "service.instance.id": node})
        scope = {"scope": {"name": "leveret.broker"}, "spans": list(map(self._encoded, taken))}
        return {"resourceSpans": [{"resource": {"attributes": resource}, "scopeSpans": [scope]}]}

    def _encoded(self, span: Span) -> dict[str, Any]:
        attributes = {
            "messaging.system": "rabbitmq",
            "messaging.operation.name": span.name,
            "messaging.destination.name": span.destination,
            "leveret.vhost": span.vhost,
            "leveret.outcome": span.outcome,
        }
        is_error = span.outcome in _ERRORS
        if is_error:
            attributes["error.type"] = span.outcome
        return {
            "traceId": span.trace_id.decode(),
            "spanId": self._random_bytes(8).hex(),
            "parentSpanId": span.parent_id.decode(),
            "name": f"{span.name} {_text(span.destination)}",
            "kind": _INTERNAL,
            "startTimeUnixNano": f"{span.began_ms}000000",
            "endTimeUnixNano": f"{max(span.ended_ms, span.began_ms)}000000",
            "attributes": _attributes(attributes),
            "status": {"code": _ERROR if is_error else 0},
        }


def _attributes(values: dict[str, str]) -> list[dict[str, Any]]:
    return [{"key": key, "value": {"stringValue": _text(text)}} for key, text in values.items()]


def _text(name: str) -> str:
    return name.encode(errors="replace").decode()
