"""What a queue's actor needs of its node: a log, the other nodes, and a desk that outlives it."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeVar

from leveret.consensus import Durability

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable, Collection, Iterable

    from leveret.actors import Ref
    from leveret.broker.publishing.run import PublishRun
    from leveret.broker.tracing.recorder import Recorder

    from .dead_letters import DeadLetter, Reason
    from .features import QueueFeatures
    from .messages import LocalConsumer
    from .protocol import OnLink
    from .replicated.chunks import Sender
    from .replicated.state import Location, QueueState

    Selector = Callable[[memoryview], bool]
    """Says whether a consumer wants a stored message."""

M = TypeVar("M")

UNREACHABLE: Final = "unreachable"
"""Reply of a log: the one node that could apply the command is gone."""
RECENT_MAX: Final = 4_000
"""How many rejections, and deliveries without acknowledgement, a node keeps for the next leader."""
CYCLES_TOLD_MS: Final = 60_000
"""Dead letters that go round are told in the log so often, for each queue."""


class QueueLog(Protocol):
    """Where a queue's commands go: a replicated shard, or the home node of a transient queue."""

    @property
    def is_durable(self) -> bool:
        """Whether what it has survives this node."""

    @property
    def leader(self) -> int | None:
        """The node that serves the queue, if known."""

    @property
    def is_leader(self) -> bool:
        """Whether that is this node, and it has applied all that came before."""

    @property
    def reign(self) -> int:
        """A number that grows whenever the leader, or what `is_leader` says, may have changed."""

    @property
    def term(self) -> int:
        """A number of which each has one leader at most; the next one's is higher."""

    def submit(
        self,
        command: bytes,
        done: Callable[[object], None],
        durability: Durability = Durability.SYNCED,
    ) -> None:
        """Have `command` applied once, in order of submission; `done` gets the reply.

        A command that adds messages must not have a deferred durability.
        """

    def state(self, uid: int) -> QueueState | None:
        """Return this node's copy of the queue's state; None before its first message."""

    def now_ms(self) -> int:
        """Return the time that a command would be stamped with now; asked of the leader's."""

    def read(self, entry: int) -> memoryview:
        """Return the bytes of log entry `entry`, which holds a live message."""


class Entries(Protocol):
    """The part of a `QueueLog` from which messages are read."""

    def read(self, entry: int) -> memoryview:
        """Return the bytes of an entry."""


def read_record(log: Entries, location: Location) -> memoryview:
    """Return a stored message."""
    entry = log.read(location.entry)
    return entry[location.offset : location.offset + location.size]


class Alarm(Protocol):
    """A message that will be told at some time."""

    def cancel(self) -> None:
        """Have it not told."""


class Destination(NamedTuple):
    """The queue to which messages are moved."""

    uid: int
    ref: Ref[PublishRun]
    features: QueueFeatures
    is_in_same_log: bool


class QueueContext(Protocol):
    """What the actor needs of its node."""

    node: int
    deaths: Counter[Reason]
    """Messages that died, for operators."""
    recorder: Recorder
    is_draining: bool
    """The node is about to stop, so its consumers get no more messages to acknowledge."""

    def peers(self) -> Collection[int]:
        """Return the nodes whose links are there."""

    def send(self, node: int, uid: int, message: OnLink, *, is_urgent: bool = True) -> bool:
        """Tell the same queue's actor on another node; False when the link is down.

        is_urgent: False if it may wait for the next message to that node.
        """

    def is_congested(self, node: int) -> bool:
        """Whether so much is on its way to a node that deliveries should wait."""

    def delete_queue(self, uid: int, done: Callable[[object], None]) -> None:
        """Delete the queue, which is not used any more; then call `done`."""

    def exchange(self, vhost: str, name: str) -> Ref[PublishRun] | None:
        """Return an exchange, or None if there is no such exchange."""

    def park(self, vhost: str, letter: DeadLetter) -> bool:
        """Keep a dead letter that no queue takes; it comes home again. False: it is not wanted."""

    def destination(self, source: int, uid: int) -> Destination | None:
        """Return the queue to which messages of queue `source` may go; None if there is none."""

    def format(self) -> int:
        """Return the format that the cluster has agreed on."""

    def selector(self, source: bytes) -> Selector:
        """Compile the selector of a consumer; only the consumer's protocol can read it."""

    def record_of(
        self, stream: str, message: bytes, filter_value: str | None, sender: Sender
    ) -> bytes:
        """Return the stored form of a message that was published with the stream protocol."""

    def now_ms(self) -> int:
        """Return the time by the node's clock."""

    def after(self, delay_s: float, ref: Ref[M], message: M) -> Alarm:
        """Tell `message` to `ref` in `delay_s` seconds."""


class Holding(Protocol):
    """A queue's lead, to those who count."""

    @property
    def unacked(self) -> int:
        """Messages that consumers hold."""


class Desk:
    """What a queue's actor on one node must not lose in a crash: to whom it owes something."""

    def __init__(self) -> None:
        self.incoming: list[PublishRun] = []
        self.settling: list[int] = []
        self.consumers: dict[int, LocalConsumer] = {}
        self.requests = 0
        """The number of the last request to the leader."""
        self.was_open = False
        self.cycles = 0
        """Dead letters that were dropped here because they would go round."""
        self.cycles_told_ms = 0
        """When the log was told last."""
        self.led_term = 0
        """The last one that had a lead here."""
        self.lead: Holding | None = None
        """None unless this node leads."""
        self.is_recovering = False
        """This node is the new leader, and waits for reports; see `recovery`."""
        self.recoveries = 0
        self.had_consumer = False
        """Known only of a replicated auto-delete queue."""
        self.rejected: deque[int] | None = None
        """The last messages that were rejected here, and that the leader was to dead-letter."""
        self.consumed: deque[int] | None = None
        """The last messages that another node delivered to consumers here that don't acknowledge.
        That node settles them, unless it fails."""
        self.letters = 0
        """Dead letters that earlier leads on this node have sent, and that aren't stored yet."""

    @property
    def was_used(self) -> bool:
        """Whether this node may have held or settled a message."""
        return bool(self.requests or self.led_term)

    def note_rejected(self, sequences: Iterable[int]) -> None:
        """Add to `rejected`."""
        self.rejected = self.rejected or deque(maxlen=RECENT_MAX)
        self.rejected += sequences

    def note_consumed(self, sequences: Iterable[int]) -> None:
        """Add to `consumed`."""
        self.consumed = self.consumed or deque(maxlen=RECENT_MAX)
        self.consumed += sequences

    @property
    def unacked(self) -> int:
        """Messages that consumers hold; 0 unless this node leads."""
        return 0 if self.lead is None else self.lead.unacked

    def has_cycles(self, count: int, now_ms: int) -> bool:
        """Count dead letters that go round; say whether it is time to tell the log again."""
        self.cycles += count
        is_time = now_ms >= self.cycles_told_ms + CYCLES_TOLD_MS
        if is_time:
            self.cycles_told_ms = now_ms
        return is_time
