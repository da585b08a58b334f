"""Consecutive publishes of one channel, on their way to the queues and home."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from leveret.actors import tell
from leveret.consensus import Durability

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.actors import Ref

    from .budget import Budget
    from .lag import Lag
    from .numbering import Numbering

ALL: Final = 1 << 62
"""More messages than a run has."""

MESSAGE_BYTES: Final = 256
"""What a message under way counts besides its bytes: bounds how many small ones there may be."""


ConnectionMessage = object
"""A connection takes runs that come home, `Returned`, `Deliver`, `LeaderChanged`,
`ConsumerCancelled`, `ConsumerFailed`, and what its own edges tell it (see `connection`)."""


class Origin(NamedTuple):
    """Who publishes, or is delivered to."""

    vhost: str
    connection: str
    channel: int
    user: str


BROKER: Final = Origin("", "", 0, "")
"""Stands for the broker itself, where no client acts."""


class PublishRun:
    """Consecutive messages of one channel with one exchange and routing key.

    It travels connection → exchange → queues, and comes home to the connection when every
    queue has it (or when nothing was bound to take it).
    """

    __slots__ = (
        "budget",
        "channel",
        "connection",
        "copied",
        "copies",
        "counted_bytes",
        "durability",
        "epoch",
        "exchange",
        "first_confirm",
        "flow_bytes",
        "follower",
        "has_lives",
        "is_dropped",
        "is_owed",
        "is_recorded",
        "is_routed",
        "is_told",
        "lag",
        "mandatory",
        "numbering",
        "origin",
        "queues",
        "records",
        "routing_key",
        "sender",
        "size_bytes",
        "taken",
        "waiting",
        "when_routed",
    )
    visited: frozenset[str] = frozenset()
    """Queues that must not get it."""
    is_unroutable = False
    """No queue was to take it; asked only of dead letters."""
    is_transfer = False
    """It comes from another queue: what is too much stays there, whatever happens at the limit."""

    def __init__(
        self,
        *,
        connection: Ref[ConnectionMessage],
        channel: int,
        epoch: int,
        exchange: str,
        routing_key: str,
        mandatory: bool,
        first_confirm: int,
        numbering: Numbering | None = None,
    ) -> None:
        self.connection = connection
        self.channel = channel
        self.epoch = epoch
        """Which opening of the channel number this belongs to."""
        self.exchange = exchange
        self.routing_key = routing_key
        self.mandatory = mandatory
        self.first_confirm = first_confirm
        """The first message's confirm number; 0 without confirms."""
        self.is_owed = first_confirm > 0 or mandatory
        """The client is to hear what became of it."""
        self.numbering = numbering
        """Whose numbers the messages have, for queues to store each once; None: nobody's."""
        self.records: list[bytes] = []
        """The messages in their stored form."""
        self.size_bytes = 0
        self.queues = self.waiting = 0
        """Those that get it, and those that have not answered yet."""
        self.lag: Lag | None = None
        """Of the only queue that got it, if that is behind."""
        self.is_told = False
        """It is in its exchange's mailbox, or further."""
        self.is_routed = False
        self.when_routed: Callable[[], None] | None = None
        self.follower: tuple[Ref[PublishRun], PublishRun] | None = None
        """The channel's next run, for another exchange: it goes there when this one is routed.
        So a queue gets a channel's messages in order, though exchanges work side by side."""
        self.taken = ALL
        """A queue could not take the messages from this one on: the publisher gets a nack."""
        self.is_dropped = False
        """No queue took it."""
        self.durability = Durability.WRITTEN
        """What the confirm waits for. It is `SYNCED` once a `SYNCED` queue has the messages."""
        self.has_lives = False
        """Some message expires, or is delayed."""
        self.copies: tuple[str, ...] = ()
        """Further routing keys, of a run of one message."""
        self.origin: Origin | None = None
        """Who published it, if its virtual host is traced."""
        self.sender = BROKER
        self.is_recorded = False
        """It has tasks or dead letters, whose events are always recorded."""
        self.budget: Budget | None = None
        """Where it is counted until it comes home, though its connection may be gone by then."""
        self.copied: Callable[[int], None] | None = None
        """Its publisher's flow, which is told what more it counts if several queues get it."""
        self.flow_bytes = self.counted_bytes = 0
        """What that counts, and the budget."""

    @property
    def cost_bytes(self) -> int:
        """What it is counted as where it waits, but for copies."""
        return self.size_bytes + MESSAGE_BYTES * len(self.records)

    def spread(self, queues: int) -> None:
        """Note that so many queues get a copy each."""
        if self.copied is not None:
            copied_bytes = (queues - 1) * self.cost_bytes
            self.flow_bytes += copied_bytes
            self.copied(copied_bytes)

    @property
    def refused(self) -> bool:
        """Whether some queue could not take some of it."""
        return self.taken < len(self.records)

    @property
    def first_number(self) -> int:
        """The publisher's number of the first message, if there is a numbering."""
        assert self.numbering is not None
        return self.numbering.after + self.first_confirm

    def split(self) -> list[PublishRun]:
        """Return a run of its own for each message."""
        runs = []
        for position, record in enumerate(self.records):
            run = PublishRun(
                connection=self.connection,
                channel=self.channel,
                epoch=self.epoch,
                exchange=self.exchange,
                routing_key=self.routing_key,
                mandatory=self.mandatory,
                first_confirm=self.first_confirm and self.first_confirm + position,
                numbering=self.numbering,
            )
            run.records.append(record)
            run.size_bytes = len(record)
            run.has_lives = self.has_lives
            run.copies = self.copies
            run.origin = self.origin
            run.sender = self.sender
            run.is_recorded = self.is_recorded
            run.budget = self.budget
            run.copied = self.copied
            if run.budget is not None:
                run.flow_bytes = run.counted_bytes = run.cost_bytes
            runs.append(run)
        return runs

    def goes_before(self, other: PublishRun, exchange: Ref[PublishRun]) -> None:
        """Have `other`, the channel's next run, routed by `exchange` after this one."""
        if self.is_routed or (self.is_told and self.exchange == other.exchange):
            other.is_told = True
            if not tell(exchange, other):
                other.lose()
        else:
            self.follower = (exchange, other)

    def routed(self) -> None:
        """Note that the queues have it in their mailboxes, and let the next runs go."""
        self.past_exchange()
        before = self
        # A loop, since there may be thousands of them, and none of their exchanges left.
        while before.follower is not None:
            exchange, run = before.follower
            if not before.is_routed and before.exchange != run.exchange:
                break
            before.follower = None
            run.is_told = True
            if not tell(exchange, run):
                run.taken = 0
                run.go_home()
                run.past_exchange()
            before = run

    def past_exchange(self) -> None:
        """Note that its exchange is done with it, whatever became of it."""
        self.is_routed = True
        if self.when_routed is not None:
            self.when_routed()

    def turn_away(self, queues: int) -> None:
        """Note that so many queues would have got it, and must not; for who asks for that."""

    def end(self) -> None:
        """Send it home without a queue: its exchange is gone."""
        self.go_home()
        self.routed()

    def lose(self) -> None:
        """Send it home unconfirmed: its exchange's actor is no more, as when the node ends.

        An exchange that is deleted takes no message either, but its publisher is not to be told
        that a message is safe because an actor was not there to look for queues.
        """
        self.taken = 0
        self.end()

    def go_home(self) -> None:
        """Tell the connection that every queue has it, or refused it; called once."""
        if self.budget is not None:
            self.budget.give(self.counted_bytes)
            self.budget = None
        tell(self.connection, self)

    def gone(self) -> None:
        """Note that one queue is deleted, so that nothing has to be stored there."""
        self.answer()

    def answer(self, *, taken: int = ALL) -> None:
        """Note that one queue took the first `taken` messages; the last one sends the run home."""
        self.taken = min(self.taken, taken)
        self.waiting -= 1
        if self.waiting <= 0:
            self.go_home()


class Returned:
    """To the connection: nothing was bound to take these mandatory messages."""

    __slots__ = ("run",)

    def __init__(self, run: PublishRun) -> None:
        self.run = run
