"""What connections, exchanges and queues tell each other.

Messages cross a mailbox in batches: a `PublishRun` carries all consecutive publishes of one
channel with the same route, a `Deliver` all messages that one consumer gets in one turn.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING, TypeVar

from leveret.actors import Ref, Request
from leveret.broker.publishing.run import PublishRun
from leveret.broker.stream_arguments import SEQUENCE, Start
from leveret.consensus import Durability
from leveret.storage import DamagedEntry

from .protocol import Got, QueueCounts, ToFollower, ToLeader

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from weakref import WeakMethod

    from leveret.broker.publishing.run import ConnectionMessage
    from leveret.broker.stream_arguments import Filter

    from .features import QueueFeatures
    from .replicated.machine import Effect

M = TypeVar("M")
R = TypeVar("R")


class StreamPosition:
    """How far a consumer of a stream is on its channel."""

    __slots__ = ("filter", "origin", "start")

    def __init__(self, start: Start, wanted: Filter | None = None) -> None:
        self.start = self.origin = start
        """Where the leader is to have it go on, and where it began."""
        self.filter = wanted
        """None: it wants all messages."""

    @property
    def is_known(self) -> bool:
        """Whether some leader has said where the consumer begins."""
        return self.start[0] == SEQUENCE

    def began(self, sequence: int) -> None:
        """Note what the leader took `start` for: the next leader must not take it for another."""
        if not self.is_known:
            self.start = self.origin = (SEQUENCE, sequence)

    def take(self, message: Deliver) -> Sequence[int]:
        """Go on behind `message`; take out, and return, what the channel had before.

        That was handed out twice: by one attachment, and by the next one that did not know yet.
        """
        known = bisect_left(message.sequences, self.start[1]) if self.is_known else 0
        repeated = message.sequences[:known]
        message.sequences = message.sequences[known:]
        message.records = message.records[known:]
        if message.sequences:
            self.start = (SEQUENCE, message.sequences[-1] + 1)
        return repeated


class LocalConsumer:
    """A consumer on its channel's node; the channel owns it, the queue's actor refers to it."""

    __slots__ = (
        "activated",
        "channel",
        "connection",
        "default_timeout_ms",
        "durability",
        "exclusive",
        "got",
        "holding",
        "no_ack",
        "number",
        "prefetch",
        "priority",
        "reads_ahead",
        "selector",
        "stream",
        "tag",
        "takes_turns",
        "timeout_ms",
        "unreported",
    )

    def __init__(
        self,
        *,
        number: int,
        connection: Ref[ConnectionMessage],
        channel: int,
        tag: str | None,
        no_ack: bool,
        exclusive: bool,
        prefetch: int,
        priority: int,
        stream: StreamPosition | None = None,
    ) -> None:
        self.number = number
        """Unique on this node until it restarts."""
        self.connection = connection
        self.channel = channel
        self.tag = tag
        """None: not a consumer but the holder of what basic.get took."""
        self.takes_turns = tag is not None
        """False once it is cancelled: it only holds what is not acknowledged yet."""
        self.durability = Durability.SYNCED
        self.no_ack = no_ack
        self.exclusive = exclusive
        self.prefetch = prefetch
        self.priority = priority
        self.stream = stream
        """None: its queue is not a stream."""
        self.selector: bytes | None = None
        """Says which messages it wants (see `QueueContext.selector`); None: all."""
        self.timeout_ms: int | None = None
        """How long it may hold a message, if it said so; 0: for ever."""
        self.default_timeout_ms = 0
        """The same, where neither it nor its queue says anything."""
        self.activated = 0
        """By which number it is the single active one of its queue; 0: it is not."""
        self.unreported: Written | None = None
        """What was written, and is not worth telling yet."""
        self.reads_ahead = False
        """It may be sent more than its prefetch: what it has no room for waits at its node."""
        self.got: int | None = None
        """The message that basic.get has taken, until the channel has it."""
        self.holding: WeakMethod[Callable[[LocalConsumer], list[int]]] | None = None
        """Asks the channel which messages the consumer holds, without waiting for its actor."""

    def held(self) -> list[int]:
        """Return the messages that its channel has, and that aren't settled."""
        holding = None if self.holding is None else self.holding()
        return [] if holding is None else holding(self)


class Deliver:
    """To the connection: messages for one of its consumers."""

    __slots__ = (
        "attachment",
        "consumer",
        "durability",
        "records",
        "redelivered",
        "sequences",
        "uid",
    )

    def __init__(
        self,
        uid: int,
        consumer: LocalConsumer,
        attachment: int,
        sequences: Sequence[int],
        redelivered: Sequence[bool],
        records: Sequence[bytes | memoryview],
        durability: Durability = Durability.SYNCED,
    ) -> None:
        self.uid = uid
        self.consumer = consumer
        self.attachment = attachment
        """Of the consumer, by which the leader handed them out; `Written` gives it back."""
        self.sequences = sequences
        self.redelivered = redelivered
        self.records = records
        self.durability = durability

    def part(self, start: int, stop: int | None = None) -> Deliver:
        """Return those from position `start` up to `stop`."""
        at = slice(start, stop)
        return Deliver(
            self.uid,
            self.consumer,
            self.attachment,
            self.sequences[at],
            self.redelivered[at],
            self.records[at],
            self.durability,
        )


def unseen(message: Deliver, start: int = 0) -> list[tuple[bool, list[int]]]:
    """Return what to give back of `message` from position `start` on: delivered before or not.

    Who was delivered before stays marked as redelivered, though nobody saw it this time.
    """
    pairs = list(zip(message.sequences, message.redelivered, strict=True))[start:]
    fresh = [sequence for sequence, again in pairs if not again]
    old = [sequence for sequence, again in pairs if again]
    return [(again, part) for again, part in ((False, fresh), (True, old)) if part]


class LeaderChanged:
    """To the connection: attach this consumer again, with what its channel holds."""

    __slots__ = ("consumer", "uid")

    def __init__(self, uid: int, consumer: LocalConsumer) -> None:
        self.uid = uid
        self.consumer = consumer


class ConsumerCancelled:
    """To the connection: the queue of this consumer is gone."""

    __slots__ = ("consumer", "uid")

    def __init__(self, uid: int, consumer: LocalConsumer) -> None:
        self.uid = uid
        self.consumer = consumer


class ConsumerTimedOut(ConsumerCancelled):
    """To the connection: this consumer held messages for too long, and gets no others."""

    __slots__ = ("sequences",)

    def __init__(self, uid: int, consumer: LocalConsumer, sequences: Sequence[int]) -> None:
        super().__init__(uid, consumer)
        self.sequences = sequences
        """What was taken from it; its client may still try to settle that."""


class QueueGone(Exception):
    """The queue was deleted while the request was under way."""


class QueueFailed(Exception):
    """The queue's actor crashed again and again: nobody serves it for now. Says so to clients."""


class ConsumerFailed:
    """To the connection: nobody serves the queue of this consumer for now."""

    __slots__ = ("consumer", "failure", "uid")

    def __init__(self, uid: int, consumer: LocalConsumer, failure: QueueFailed) -> None:
        self.uid = uid
        self.consumer = consumer
        self.failure = failure


class ExclusiveUse(Exception):
    """A consumer has, or wants, the queue for itself and there is another."""


class QueueRequest(Request[R]):
    """What only the queue's leader can answer."""

    def __init__(self) -> None:
        super().__init__()
        self.is_withdrawn = False
        """Nobody waits for the answer any more: it is not to be sent again."""


class Attach(QueueRequest[None]):
    """Register a consumer; asked when new, told `again` after a change of leader.

    Raises (through the answer):
        ExclusiveUse, QueueGone
    """

    def __init__(
        self, consumer: LocalConsumer, held: Sequence[int] = (), *, again: bool = False
    ) -> None:
        super().__init__()
        self.consumer = consumer
        self.held = held
        """Sequence numbers that the channel holds from before."""
        self._start = None if consumer.stream is None else consumer.stream.start
        self.again = again
        """Nobody waits for the answer."""

    def goes_on_as(self, other: Attach) -> None:
        """Take over from a later telling of the same consumer what its channel has."""
        self.held, self._start = other.held, other._start

    @property
    def start(self) -> Start:
        """Where a consumer of a stream begins: of the moment when `held` was true."""
        stream = self.consumer.stream
        assert stream is not None
        assert self._start is not None
        # If nobody knew then where it begins, it had nothing.
        return self._start if self._start[0] == SEQUENCE else stream.origin


class Cancel(QueueRequest[None]):
    """Take a consumer out; the answer comes behind its last delivery."""

    def __init__(self, consumer: LocalConsumer) -> None:
        super().__init__()
        self.consumer = consumer


class Detach:
    """The channel is done with the consumer: what it holds is ready again."""

    __slots__ = ("consumer", "held")

    def __init__(self, consumer: LocalConsumer, held: Sequence[int] | None = None) -> None:
        self.consumer = consumer
        self.held = held
        """What its client has; None: that is not known."""


class Settle:
    """These messages are done with: acknowledged or dropped.

    is_urgent: False if the leader need not hear of it at once: who had them has room for more.
    """

    __slots__ = ("is_urgent", "sequences")

    def __init__(self, sequences: Sequence[int], *, is_urgent: bool = True) -> None:
        self.sequences = sequences
        self.is_urgent = is_urgent


class ConfirmedSettle:
    """As `Settle`, but `done` is called when it is stored, with those that this settlement ended.

    If a message was delivered to two consumers, only one of them ends it.
    """

    __slots__ = ("done", "sequences")

    def __init__(self, sequences: Sequence[int], done: Callable[[Collection[int]], None]) -> None:
        self.sequences = sequences
        self.done = done


class Credit:
    """The client is done with these messages of a stream, and has room for as many others."""

    __slots__ = ("consumer", "sequences")

    def __init__(self, consumer: LocalConsumer, sequences: Sequence[int]) -> None:
        self.consumer = consumer
        self.sequences = sequences


class Reject:
    """The client does not want these messages, and nobody else shall have them."""

    __slots__ = ("consumer", "sequences")

    def __init__(self, consumer: LocalConsumer, sequences: Sequence[int]) -> None:
        self.consumer = consumer
        self.sequences = sequences


class Annotate:
    """The client adds a table of headers to messages that it returns or rejects next."""

    __slots__ = ("consumer", "count_offset", "headers", "sequences")

    def __init__(
        self, consumer: LocalConsumer, sequences: Sequence[int], headers: bytes, count_offset: int
    ) -> None:
        self.consumer = consumer
        self.sequences = sequences
        self.headers = headers
        self.count_offset = count_offset


class GiveBack:
    """These messages return to their places; `delivered` is False if no client ever saw them."""

    __slots__ = ("consumer", "delivered", "sequences")

    def __init__(
        self, consumer: LocalConsumer, sequences: Sequence[int], *, delivered: bool
    ) -> None:
        self.consumer = consumer
        self.sequences = sequences
        self.delivered = delivered


class Written:
    """This many messages of the consumer's left for its socket, or were given back unseen.

    Each message of a `Deliver` is told so once, several of them together: the consumer's window
    opens by it.
    """

    __slots__ = ("attachment", "consumer", "count", "size_bytes")

    def __init__(
        self, consumer: LocalConsumer, attachment: int, count: int, size_bytes: int
    ) -> None:
        self.consumer = consumer
        self.attachment = attachment
        self.count = count
        self.size_bytes = size_bytes


class Adjust:
    """The consumer's prefetch changed, or its channel is at its own limit, or has room again."""

    __slots__ = ("consumer", "paused")

    def __init__(self, consumer: LocalConsumer, *, paused: bool) -> None:
        self.consumer = consumer
        self.paused = paused


class Get(QueueRequest[Got | None]):
    """Take one message, for `holder` unless `holder.no_ack`."""

    def __init__(self, holder: LocalConsumer) -> None:
        super().__init__()
        self.consumer = holder


class Count(QueueRequest[QueueCounts]):
    """Ask how full the queue is; for a consumer with a selector, how many messages match."""

    def __init__(self, matching: LocalConsumer | None = None) -> None:
        super().__init__()
        self.matching = matching


class Purge(QueueRequest[int]):
    """Remove all ready messages; the answer is how many there were."""


class RoleChanged:
    """To the queue: its shard's leader changed, or became known."""


class Applied:
    """To the queue: its shard applied these effects, all of this queue."""

    __slots__ = ("effects",)

    def __init__(self, effects: list[Effect]) -> None:
        self.effects = effects


class PeerMessage:
    """To the queue: another node's actor of the same queue says something."""

    __slots__ = ("node", "said")

    def __init__(self, node: int, said: ToLeader | ToFollower) -> None:
        self.node = node
        self.said = said


class PeerUp:
    """To the queue: the link to a node is there (again)."""

    __slots__ = ("node",)

    def __init__(self, node: int) -> None:
        self.node = node


class PeerDown:
    """To the queue: the link to a node broke; nothing of it comes any more."""

    __slots__ = ("node",)

    def __init__(self, node: int) -> None:
        self.node = node


class FeaturesChanged:
    """To the queue: a policy makes it have other features from now on."""

    __slots__ = ("features",)

    def __init__(self, features: QueueFeatures) -> None:
        self.features = features


class Wake:
    """To the queue: the time came at which its lead has something to do."""


class GoOn:
    """To the queue: its lead, or the queue itself, left something to do for another batch."""


class RecoveryTick:
    """To the queue: time has passed since recovery `number` last looked at the clock."""

    __slots__ = ("number",)

    def __init__(self, number: int) -> None:
        self.number = number


class ReportOverdue:
    """To the queue: connections have had their time to attach their consumers again."""


class AskAgain:
    """To the queue: a node that took no deliveries may take some now."""


class LeadAgain:
    """To the queue: the damaged entry at which its leader stopped may have been repaired."""


ForLead = DamagedEntry | Wake | GoOn | AskAgain | PublishRun
"""What comes to a queue's actor for its lead: that set an alarm, or sent a dead letter."""


class Deleted:
    """To the queue: it was deleted from the catalog."""


class Farewell:
    """To the queue's actor, as its last message: free your memory."""
