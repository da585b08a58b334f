"""What a queue gives up goes to its dead-letter exchange, with its story in the headers. Pure.

The headers are RabbitMQ 4's: `x-death`, the most recent first, one table for each queue and
reason, whose count grows; `x-first-death-…`, which stay as they are; and `x-last-death-…`.  What a
client has written there means nothing: it would forge a way round, or hide one.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple, cast

from leveret.actors import Ref
from leveret.amqp.delivery import Record, encode_record, encode_route
from leveret.amqp.editing import HEADER_BYTES_MAX, EditedHeader
from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import Long, Timestamp, Value, cut_shortstr
from leveret.broker.publishing.run import ConnectionMessage, PublishRun

from .features import QueueFeatures
from .replicated.message_life import DELAY_HEADER, read_known_delay

Reason = Literal["rejected", "expired", "maxlen", "delivery_limit"]

REJECTED: Final = "rejected"

TOLD: Final = (
    "x-death",
    *("x-first-death-reason", "x-first-death-queue", "x-first-death-exchange"),
    *("x-last-death-reason", "x-last-death-queue", "x-last-death-exchange"),
)
"""The headers that tell of deaths."""


class DeadLetter(PublishRun):
    """A dead message on its way; it comes home to the actor of the queue that it died in."""

    __slots__ = (
        "buried_by",
        "cycles",
        "is_unroutable",
        "keeps",
        "reason",
        "sequence",
        "source",
        "stored_in",
        "visited",
    )

    def __init__(
        self,
        source: int,
        sequence: int | None,
        octets: bytes | memoryview,
        *,
        ref: Ref[ConnectionMessage],
        features: QueueFeatures,
        reason: Reason,
        now_s: int,
        buried_by: object = None,
        stored_in: frozenset[str] = frozenset(),
    ) -> None:
        """Make what is published of message `sequence` of queue `source`.

        sequence: None: the message never was in the queue. ref: the queue's actor.
        buried_by: who counts it as under way.
        stored_in: queues that have it from an earlier attempt.
        """
        record = Record(octets)
        exchange = features.dead_letter_exchange
        assert exchange is not None, "a queue without a dead-letter exchange drops its dead"
        routing_key = features.dead_letter_routing_key
        super().__init__(
            connection=ref,
            channel=0,
            epoch=0,
            exchange=exchange,
            routing_key=record.routing_key if routing_key is None else routing_key,
            mandatory=False,
            first_confirm=0,
        )
        header, self.copies, self.visited, is_told = _told(record, features, reason, now_s)
        # Names of a queue's arguments may be longer than those that a delivery can hold.
        route = encode_route(cut_shortstr(exchange), cut_shortstr(self.routing_key))
        dead = encode_record(route, header, record.body, is_dead_letter=is_told)
        self.records.append(dead)
        self.size_bytes = len(dead)
        self.is_told = self.is_recorded = True
        self.cycles = 0
        """Queues that would have got it, where it would go round."""
        self.is_unroutable = False
        self.keeps = features.keeps_dead
        """It must arrive somewhere."""
        self.stored_in = stored_in
        self.visited |= stored_in
        self.source = source
        self.sequence = sequence
        self.reason: Reason = reason
        self.buried_by = buried_by

    def turn_away(self, queues: int) -> None:
        """Note that so many queues would have got it and were on its way already."""
        self.cycles += max(queues - len(self.stored_in), 0)

    def leg(self, queue: str) -> Leg:
        """Return what goes to one of its queues."""
        return Leg(self, queue)

    def arrived(self, leg: Leg) -> None:
        """Note that one queue has it, or refused it."""
        if leg.is_stored:
            self.stored_in |= {leg.queue}
        self.answer(taken=leg.taken)

    def end(self) -> None:
        """Send it home: its exchange is gone."""
        self.is_unroutable = True
        super().end()

    def go_home(self) -> None:
        """Tell the queue that it died in; called once."""
        if self.keeps and not self.stored_in:
            self.is_unroutable, self.taken = False, 0
        super().go_home()

    def is_home_at(self, uid: int) -> bool:
        """Say whether it comes back to queue `uid`, and not as a publish to it."""
        return self.source == uid and self.waiting <= 0


class Leg(PublishRun):
    """A dead letter on its way into one queue: another one may refuse it."""

    __slots__ = ("is_stored", "letter", "queue")

    def __init__(self, letter: DeadLetter, queue: str) -> None:
        super().__init__(
            connection=letter.connection,
            channel=0,
            epoch=0,
            exchange=letter.exchange,
            routing_key=letter.routing_key,
            mandatory=False,
            first_confirm=0,
        )
        self.records = letter.records
        self.size_bytes = letter.size_bytes
        self.is_recorded = True
        self.waiting = 1
        self.letter = letter
        self.queue = queue
        self.is_stored = True

    def gone(self) -> None:
        """Note that the queue is deleted, and has not stored it."""
        self.is_stored = False
        super().gone()

    def go_home(self) -> None:
        """Tell the letter."""
        self.is_stored = self.is_stored and not self.refused
        self.letter.arrived(self)


class _Story(NamedTuple):
    """A dead message's header, with what the queue told there."""

    header: bytes
    copies: tuple[str, ...]
    """Routing keys besides its own."""
    visited: frozenset[str]
    """Queues that must not get it: those on a way that it went without anybody rejecting it, since
    it would go round."""
    is_told: bool


def _told(record: Record, features: QueueFeatures, reason: Reason, now_s: int) -> _Story:
    try:
        edited = EditedHeader(record.header)
    except AmqpError:
        # Of what nobody can read, only this death is known.
        known = () if reason == REJECTED else (features.name,)
        return _Story(record.header, (), frozenset(known), record.is_dead_letter)
    if not record.is_dead_letter:
        for name in TOLD:
            edited.discard(name)
    copies = _copies(edited)
    death: dict[str, Value] = {
        "count": Long(1),
        "reason": reason,
        "queue": features.name,
        "time": Timestamp(now_s),
        "exchange": record.exchange,
        "routing-keys": [record.routing_key, *copies],
    }
    expiration = edited.take_expiration()
    if expiration is not None:
        death["original-expiration"] = expiration
    deaths: list[dict[str, Value]] = [death]
    for earlier in _deaths(edited):
        if (earlier.get("queue"), earlier.get("reason")) == (features.name, reason):
            count = earlier.get("count")
            deaths[0] = {**earlier, "count": Long((count if isinstance(count, int) else 0) + 1)}
        else:
            deaths.append(earlier)
    visited = []
    for one in deaths:
        if one.get("reason") == REJECTED:
            break
        visited.append(str(one.get("queue")))
    if features.dead_letter_routing_key is not None:
        edited.discard("CC")
        copies = ()
    delay = read_known_delay(record.header)
    if delay is not None:
        edited[DELAY_HEADER] = -delay  # it has waited
    silent = edited.encode()
    is_first = "x-first-death-reason" not in edited
    for name in ("reason", "queue", "exchange"):
        edited[f"x-last-death-{name}"] = death[name]
        if is_first:
            edited[f"x-first-death-{name}"] = death[name]
    while deaths:
        edited["x-death"] = cast("list[Value]", deaths)
        header = edited.encode()
        if len(header) <= HEADER_BYTES_MAX:
            return _Story(header, copies, frozenset(visited), is_told=True)
        deaths.pop()  # the oldest: no consumer could take such a header
    return _Story(silent, copies, frozenset(visited), record.is_dead_letter)


def _copies(edited: EditedHeader) -> tuple[str, ...]:
    keys = edited.get("CC")
    return tuple(key for key in keys if isinstance(key, str)) if isinstance(keys, list) else ()


def _deaths(edited: EditedHeader) -> list[dict[str, Value]]:
    deaths = edited.get("x-death")
    if not isinstance(deaths, list):
        return []
    return [death for death in deaths if isinstance(death, dict)]
