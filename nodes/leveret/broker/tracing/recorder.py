"""Records what happens to tasks, dead letters, and the messages that a policy chooses.

Channels and queues report whole batches, and only for queues that aren't in `Recorder.quiet`. A
report just remembers the batch. The recorder turns reports into events a moment later, so no client
waits for it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgpack
import trio

from leveret.broker.policies.in_force import Policies
from leveret.broker.publishing.run import BROKER, Origin, PublishRun
from leveret.broker.stream_arguments import is_stream
from leveret.catalog import Catalog
from leveret.catalog.commands import Changed, Created, Deleted, Event, Restored
from leveret.catalog.model import Policy, Queue, VirtualHost
from leveret.transport import Peers

from .archive import Archive, Kind
from .copies import Copies
from .marks import (
    ALWAYS,
    SAMPLES,
    Octets,
    full_mark,
    is_always_recorded,
    sample_of,
    short_mark,
)
from .spans import TRACEPARENT, Spans

log = logging.getLogger(__name__)

POLICY_KEY: Final = "trace"
"""Its value is the percentage of messages that are traced."""
DELAY_S: Final = 0.05
"""How long reports wait. If a node dies, the events of this time are lost."""
WAITING_MAX: Final = 1_000
"""Reported messages that are recorded at once, which takes a few milliseconds."""
HELD_MAX: Final = 100_000
"""Unacknowledged messages whose marks are remembered. Beyond this, acks aren't recorded."""
READS_MAX: Final = 5_000
"""Messages that are read within `DELAY_S` only to record that they expired or were purged."""

Reasons = Callable[[str, PublishRun], Mapping[str, str]]
"""Returns why a run in a virtual host goes to each of its queues."""


class _Place(NamedTuple):
    """A queue, or an exchange that found no queue."""

    vhost: str
    queue: str
    samples: int
    """A policy traces the messages whose `sample_of` is below this."""
    is_stream: bool = False


class Recorder:
    """The recorder of one node.

    The details of an event are, by its kind:

        published, refused, unroutable   exchange, routing key, why the queue got the message
        delivered, redelivered           consumer tag, "no_ack" if there will be no ack
        dead_lettered                    reason, dead-letter exchange
        dropped                          reason
        moved                            destination
        processed                        number of new messages, their destination
    """

    def __init__(
        self,
        catalog: Catalog,
        policies: Policies,
        links: Peers,
        *,
        node: int,
        reasons: Reasons,
        now_ms: Callable[[], int],
        memory_bytes: int,
        spans: Spans | None = None,
    ) -> None:
        """memory_bytes: for events; 0: none are kept. spans: gets the reports too, if given."""
        self.spans = spans
        self._model = catalog.model
        self._policies = policies
        self._reasons = reasons
        self._now_ms = now_ms
        self.is_on = memory_bytes > 0
        self.signs: tuple[bytes, ...] = ALWAYS if self.is_on else ()
        """If a content header contains one of these, its run has to be `is_recorded`."""
        if spans is not None:
            self.signs += (TRACEPARENT,)
        self.quiet: set[int] = set()
        """Queues that are known to have nothing to record."""
        self._loud: set[int] = set()
        """Queues in which some node has seen tasks or dead letters."""
        self._places: dict[int, _Place] = {}
        self.reads_left = READS_MAX
        self._reports: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self._waiting = 0
        self._has_reports = trio.Event()
        self._held: dict[tuple[int, int], bytes] = {}
        """The marks of delivered messages, by queue and sequence number."""
        self._why: dict[tuple[object, ...], Mapping[str, str]] = {}
        self._serial = 0
        self._packed: dict[tuple[str, bool], list[bytes]] = {}
        """Groups that aren't in a page yet, by virtual host and whether a policy traces them."""
        self._pack = msgpack.Packer(unicode_errors="replace").pack
        self.archive = Archive(memory_bytes)
        self._copies: Copies | None = None
        if self.is_on:
            self._copies = Copies(
                self.archive,
                node=node,
                links=links,
                model=catalog.model,
                queues=self._loud,
                heard_of=self._make_loud,
            )
        catalog.on_change(self._catalog_changed)

    async def run(self) -> None:
        """Record what is reported, until cancelled."""
        async with trio.open_nursery() as nursery:
            if self._copies is not None:
                nursery.start_soon(self._copies.run)
            while True:
                await self._has_reports.wait()
                await trio.sleep(DELAY_S)
                self._has_reports = trio.Event()
                self.reads_left = READS_MAX
                self.flush()

    # Reports

    def published(self, uid: int, runs: Iterable[PublishRun]) -> None:
        """Report that a queue passes these runs to its log."""
        for run in runs:
            place = self._place(uid, is_loud=run.is_recorded)
            if place is not None and not run.is_transfer:
                self._report(len(run.records), self._published, place, "published", run, 0)

    def refused(self, uid: int, runs: Iterable[PublishRun], taken: int) -> None:
        """Report that a queue stored only the first `taken` messages of these runs."""
        place = self._place(uid)
        for run in runs:
            if place is not None and taken < len(run.records) and not run.is_transfer:
                self._report(len(run.records), self._published, place, "refused", run, taken)
            taken = max(taken - len(run.records), 0)

    def unroutable(self, vhost: str, run: PublishRun) -> None:
        """Report that no queue got a run. A policy for its exchange can trace this."""
        exchange = self._model.exchange(vhost, run.exchange)
        definition = {} if exchange is None else self._policies.exchange_definition(exchange)
        place = _Place(vhost, "", _samples(definition))
        if self.signs and (run.is_recorded or place.samples):
            self._report(len(run.records), self._published, place, "unroutable", run, 0)

    def delivered(
        self,
        uid: int,
        to: Origin,
        tag: str,
        sequences: Sequence[int],
        records: Sequence[Octets],
        redelivered: Sequence[bool],
        *,
        no_ack: bool,
    ) -> None:
        """Report that a consumer gets messages."""
        place = self._place(uid, first=records[0] if records else None)
        if place is not None and (place.samples or not place.is_stream):
            messages = zip(sequences, records, redelivered, strict=False)
            self._report(len(records), self._delivered, place, uid, to, tag, messages, no_ack)

    def settled(
        self, uid: int, by: Origin, kind: Kind, sequences: Sequence[int], *details: str
    ) -> None:
        """Report that a consumer no longer has these messages."""
        place = self._place(uid)
        if place is not None and not place.is_stream:
            self._report(len(sequences), self._settled, place, uid, by, kind, sequences, details)

    def wants(self, uid: int, first: Octets) -> bool:
        """Whether it is worth reading messages of a queue for `left`, given the first of them."""
        return self._place(uid, first=first) is not None

    def read(self, count: int) -> None:
        """Report that messages were read for `left`."""
        self.reads_left -= count
        self._has_reports.set()

    def left(self, uid: int, kind: Kind, records: Sequence[Octets], *details: str) -> None:
        """Report that the queue's leader took messages out."""
        place = self._place(uid, is_loud=kind == "dead_lettered")
        if place is not None:
            self._report(len(records), self._left, place, kind, records, details)

    def is_loud(self, source: int, made: Octets) -> bool:
        """Whether what a processor made of a message of a queue has to be `is_recorded`."""
        return source in self._loud and is_always_recorded(made, self.signs)

    def follow(self, source: int, destination: int) -> None:
        """Report that messages move from one queue to another."""
        if source in self._loud:
            self._place(destination, is_loud=True)

    def _report(self, count: int, record: Callable[..., None], *arguments: object) -> None:
        if not self._reports:
            self._has_reports.set()
        self._reports.append((record, (self._now_ms(), *arguments)))
        self._waiting += count
        if self._waiting >= WAITING_MAX:
            self.flush()

    # Which queues are recorded

    def _place(
        self, uid: int, *, is_loud: bool = False, first: Octets | None = None
    ) -> _Place | None:
        """Return a queue, unless it has nothing to record.

        first: one of its messages. After all nodes have restarted, nobody has seen its publishes.
        """
        place = self._places.get(uid)
        if place is None:
            queue = self._model.queue_by_uid(uid)
            if queue is None:
                return None
            samples = _samples(self._policies.definition(queue))
            place = self._places[uid] = _Place(queue.vhost, queue.name, samples, is_stream(queue))
        if uid in self._loud:
            return place
        if self.signs:
            if is_loud or (first is not None and is_always_recorded(first, self.signs)):
                self._make_loud(uid)
                if self._copies is not None:
                    self._copies.announce(uid)
                return place
            if place.samples:
                return place
        self.quiet.add(uid)
        return None

    def _make_loud(self, uid: int) -> None:
        self._loud.add(uid)
        self.quiet.discard(uid)

    def _catalog_changed(self, event: Event) -> None:
        match event:
            case Deleted(Queue(uid=uid)):
                self._loud.discard(uid)
                self.quiet.discard(uid)
                self._places.pop(uid, None)
            case Deleted(VirtualHost(name=vhost)) if self._copies is not None:
                self._copies.forget(vhost)
                self.archive.forgotten_ms.pop(vhost, None)
            case Created(Policy()) | Changed(Policy()) | Deleted(Policy()) | Restored():
                self.quiet.clear()
                self._places.clear()

    # From reports to events

    def flush(self) -> None:
        """Record everything that was reported."""
        reports, self._reports, self._waiting = self._reports, [], 0
        for record, arguments in reports:
            try:
                record(*arguments)
            except Exception:
                log.exception(
                    "could not trace a message because of an error in Leveret; please report the "
                    "stack trace"
                )
        self._why.clear()
        if self._copies is not None:
            now_ms = self._now_ms()
            for (vhost, is_by_policy), packed in self._packed.items():
                self._copies.write(b"".join(packed), now_ms, vhost, is_by_policy=is_by_policy)
        self._packed.clear()

    def _published(
        self, at_ms: int, place: _Place, kind: Kind, run: PublishRun, start: int
    ) -> None:
        records = run.records[start:]
        if self.spans is not None:
            destination = place.queue or run.exchange or run.routing_key
            self.spans.add(at_ms, kind, place.vhost, destination, records)
            records = _wanted(place, records)  # a trace context alone isn't a reason
        elif not run.is_recorded:
            records = _sampled(place, records)
        if not records:
            return
        why = ""
        if run.exchange and place.queue:
            # All queues that get a run report it, and one explanation serves them all.
            route = place.vhost, run.exchange, run.routing_key, id(records[0])
            if route not in self._why:
                self._why[route] = self._reasons(place.vhost, run)
            why = self._why[route].get(place.queue, "")
        details = run.exchange, run.routing_key, why
        self._add(at_ms, kind, place, run.sender, details, list(map(full_mark, records)))

    def _delivered(
        self,
        at_ms: int,
        place: _Place,
        uid: int,
        to: Origin,
        tag: str,
        messages: Iterable[tuple[int, Octets, bool]],
        no_ack: bool,  # noqa: FBT001 - reports are positional
    ) -> None:
        held, samples, is_loud = self._held, place.samples, uid in self._loud
        is_held = not no_ack and not place.is_stream
        if len(held) > HELD_MAX:
            held.clear()
        if self.spans is not None:
            messages = list(messages)
            self.spans.delivered(at_ms, uid, *place[:2], messages, is_held=is_held)
        marks: tuple[list[bytes], list[bytes]] = ([], [])
        for sequence, record, again in messages:
            mark = short_mark(record) if is_loud else None
            if mark is None:
                if not samples or (samples < SAMPLES and sample_of(record) >= samples):
                    continue
                mark = full_mark(record)
            marks[again].append(mark)
            if is_held:
                held[uid, sequence] = mark
        details = tag, "no_ack" if no_ack else ""
        self._add(at_ms, "delivered", place, to, details, marks[False])
        self._add(at_ms, "redelivered", place, to, details, marks[True])

    def _settled(
        self,
        at_ms: int,
        place: _Place,
        uid: int,
        by: Origin,
        kind: Kind,
        sequences: Iterable[int],
        details: Sequence[str],
    ) -> None:
        if self.spans is not None:
            self.spans.settled(at_ms, kind, uid, sequences)
        take = self._held.pop
        marks = [mark for sequence in sequences if (mark := take((uid, sequence), None))]
        self._add(at_ms, kind, place, by, details, marks)

    def _left(
        self,
        at_ms: int,
        place: _Place,
        kind: Kind,
        records: Sequence[Octets],
        details: Sequence[str],
    ) -> None:
        if self.spans is not None:
            self.spans.add(at_ms, kind, place.vhost, place.queue, records)
        if kind != "dead_lettered":
            records = _wanted(place, records)
        self._add(at_ms, kind, place, BROKER, details, list(map(full_mark, records)))

    def _add(
        self,
        at_ms: int,
        kind: Kind,
        place: _Place,
        who: Origin,
        details: Sequence[str],
        marks: Sequence[bytes],
    ) -> None:
        if marks:
            self._serial += 1
            group = self._serial, at_ms, kind, *place[:2], who.user, who.connection, details, marks
            self._packed.setdefault((place.vhost, place.samples > 0), []).append(self._pack(group))


def _samples(definition: Mapping[str, object]) -> int:
    percent = definition.get(POLICY_KEY)
    return int(SAMPLES * percent / 100) if isinstance(percent, (int, float)) else 0


def _wanted(place: _Place, records: Iterable[Any]) -> list[Any]:
    """Return the messages that are always recorded, or that the policy traces."""
    return [one for one in records if is_always_recorded(one) or _sampled(place, [one])]


def _sampled(place: _Place, records: list[Any]) -> list[Any]:
    """Return the messages that the policy traces."""
    samples = place.samples
    if not 0 < samples < SAMPLES:
        return records if samples else []
    return [record for record in records if sample_of(record) < samples]
