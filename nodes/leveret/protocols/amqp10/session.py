"""Sessions with their windows and links, and what their client has not settled.

Spec: AMQP 1.0, 2.5 and 2.6.
"""

from __future__ import annotations

from collections import Counter, deque
from struct import Struct
from typing import TYPE_CHECKING, Final

from leveret.broker.connections.descriptions import LinkDescription

from .codec import frame_of
from .errors import TOO_LARGE, WINDOW, Failure
from .filters import SHOWN_MAX
from .messages import octets_of
from .outcomes import DELIVERY_TAG
from .performatives import Begin, Flow
from .values import SERIAL

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from leveret.amqp.delivery import Record
    from leveret.broker.queues.messages import Deliver
    from leveret.broker.queues.seams import Selector
    from leveret.broker.replies import ReplyConsumer

    from .addresses import Route

CREDIT: Final = 170
"""Messages that a client may send before it hears of the first, as in RabbitMQ."""
SESSIONS_MAX: Final = 64
"""Of one connection."""
LINKS_MAX: Final = 256
"""Of one session."""
WINDOW_MAX: Final = 400
"""Transfers that a client may send before it hears from us."""
_FIRST_ID: Final = 0

_TRANSFER: Final = Struct(f">IBBH3sBBBBIBIBB{DELIVERY_TAG.size}sBBB5s")
"""The frame's head, and a transfer; Azure's client for Event Hubs needs all of its fields."""
_TRANSFER_BYTES: Final = _TRANSFER.size
_HEAD: Final = b"\0\x53\x14"


class Session:
    """A session."""

    def __init__(self, channel: int, begin: Begin, frame_max: int) -> None:
        self.channel = channel
        self.links: dict[int, Link] = {}
        """By handle; each party calls a link by the same one."""
        self.is_ended = False
        """By us; its client has not answered."""
        self.unsettled: dict[int, tuple[int, Outgoing]] = {}
        """By delivery-id: the delivery tag on the broker's channel, and the link."""
        self._frame_max = frame_max
        self._next_delivery = 0
        self._next_incoming = begin.next_outgoing_id
        self._incoming_window = WINDOW_MAX
        self._next_outgoing = _FIRST_ID
        self._remote_window = begin.incoming_window
        self._waiting: deque[tuple[Outgoing, bytes]] = deque()
        """Frames for which the client's window has no room, with their links."""
        self.is_blocked = False
        """By an alarm."""

    @property
    def is_held(self) -> bool:
        """Whether the client's window has no room."""
        return bool(self._waiting) or not self._remote_window

    def begin(self) -> bytes:
        """Return the answer to `begin`."""
        window = 0 if self.is_blocked else WINDOW_MAX
        said = Begin(self.channel, _FIRST_ID, window, SERIAL, LINKS_MAX - 1)
        return frame_of(self.channel, said)

    def flow(self, link: Link | None = None, *, drained: bool = False, available: int = 0) -> bytes:
        """Return what tells the client of the session's windows, and of a link if one is given."""
        said = Flow(
            self._next_incoming,
            0 if self.is_blocked else self._incoming_window,
            self._next_outgoing,
            SERIAL,
        )
        if link is not None:
            said.handle, said.delivery_count = link.handle, link.delivery_count
            said.link_credit, said.available = link.credit, available
            said.drain = drained or None
        return frame_of(self.channel, said)

    def describe(self) -> Iterator[LinkDescription]:
        """Yield what operators see of the links that are attached."""
        unsettled = Counter(link.handle for _, link in self.unsettled.values())
        for handle, link in self.links.items():
            if not link.is_detached:
                yield LinkDescription(
                    channel_number=self.channel,
                    handle=int(handle),
                    link_name=str(link.name)[:SHOWN_MAX],
                    is_outgoing=isinstance(link, Outgoing),
                    address=link.address,
                    credit=int(link.credit),
                    delivery_count=int(link.delivery_count),
                    unsettled=link.unconfirmed if isinstance(link, Incoming) else unsettled[handle],
                    filter=link.filters,
                )

    # What comes

    def received(self) -> bytes:
        """Count a transfer; return what is to be said of that.

        Raises:
            Failure: the client sends more than it may.
        """
        self._next_incoming = (self._next_incoming + 1) & SERIAL
        self._incoming_window -= 1
        if self._incoming_window < (-WINDOW_MAX if self.is_blocked else 0):
            raise Failure(WINDOW, "incoming window violated by remote end", scope="session")
        if self._incoming_window > WINDOW_MAX // 2 or self.is_blocked:
            return b""
        self._incoming_window = WINDOW_MAX
        return self.flow()

    def block(self, *, blocked: bool) -> bytes:
        """Have the client wait with its messages, or go on; return what tells it."""
        self.is_blocked = blocked
        self._incoming_window = WINDOW_MAX
        return self.flow()

    # What goes

    def take_window(self, flow: Flow) -> Iterator[bytes]:
        """Take the client's window, and yield what there is room for by now.

        Raises:
            Failure: it tells of transfers that it was not sent.
        """
        known = _FIRST_ID if flow.next_incoming_id is None else flow.next_incoming_id
        ahead = (self._next_outgoing - known) & SERIAL
        if ahead > SERIAL >> 1:
            raise Failure(
                WINDOW,
                "the client claims to have received transfers that the broker never sent. It sent "
                f"next-incoming-id {known}, but the highest possible value is "
                f"{self._next_outgoing}",
                scope="session",
            )
        self._remote_window = max(flow.incoming_window - ahead, 0)
        while self._waiting and self._remote_window:
            self._sent()
            link, frame = self._waiting.popleft()
            link.waiting_bytes -= len(frame)
            yield frame

    def _sent(self) -> None:
        self._next_outgoing = (self._next_outgoing + 1) & SERIAL
        self._remote_window -= 1

    def deliver(
        self,
        out: list[bytes | memoryview],
        link: Outgoing,
        tag: int,
        record: bytes,
        *,
        redelivered: bool,
    ) -> None:
        """Append the frames that deliver `record`, as far as the window has room."""
        payload = octets_of(record, redelivered=redelivered)
        sequence = link.sequences.popleft() if link.sequences else 0
        if link.refused or 0 < link.size_max < len(payload):
            link.refuse(tag, len(payload))
        else:
            self.transfer(out, link, tag, payload, sequence)

    def transfer(
        self,
        out: list[bytes | memoryview],
        link: Outgoing,
        tag: int,
        payload: bytes,
        sequence: int = 0,
    ) -> None:
        """Append the frames of a message, as far as the window has room."""
        delivery_id, self._next_delivery = self._next_delivery, (self._next_delivery + 1) & SERIAL
        if not link.is_settled:
            self.unsettled[delivery_id] = tag, link
        if link.acks_itself:
            link.read.append(tag)
        link.credit -= 1
        link.delivery_count = (link.delivery_count + 1) & SERIAL
        size_max = self._frame_max - _TRANSFER_BYTES
        for start in range(0, len(payload), size_max):
            part = payload if len(payload) <= size_max else payload[start : start + size_max]
            has_more = start + size_max < len(payload)
            head = _TRANSFER.pack(
                *(_TRANSFER_BYTES + len(part), 2, 0, self.channel, _HEAD),
                *(0xC0, 21 + DELIVERY_TAG.size, 11),
                *(0x70, link.handle, 0x70, delivery_id),
                *(
                    0xA0,
                    DELIVERY_TAG.size,
                    DELIVERY_TAG.pack(tag & SERIAL, link.uid, sequence),
                    0x43,
                ),
                *(0x41 if link.is_settled else 0x42, 0x41 if has_more else 0x42, b"\x40" * 5),
            )
            if self.is_held:
                self._waiting.append((link, head + part))
                link.waiting_bytes += len(head) + len(part)
            else:
                self._sent()
                out += (head, part)

    def take_unsettled(self, first: int, last: int) -> Iterator[tuple[int, Outgoing]]:
        """Take out, and yield, what a disposition of `first` to `last` is about."""
        count = ((last - first) & SERIAL) + 1
        oldest = next(iter(self.unsettled), self._next_delivery)
        if (first - oldest) & SERIAL >= (self._next_delivery - oldest) & SERIAL and (
            (oldest - first) & SERIAL >= count
        ):
            return  # none of them is unsettled
        if count > len(self.unsettled):
            found = [one for one in self.unsettled if (one - first) & SERIAL < count]
        else:
            found = [(first + step) & SERIAL for step in range(count)]
        for one in found:
            known = self.unsettled.pop(one, None)
            if known is not None:
                yield known

    def forget(self, link: Outgoing) -> list[int]:
        """Take out, and return, the delivery tags that the client of a link holds."""
        if link.waiting_bytes:
            self._waiting = deque(one for one in self._waiting if one[0] is not link)
            link.waiting_bytes = 0
        found = [one for one, (_, known) in self.unsettled.items() if known is link]
        return [self.unsettled.pop(one)[0] for one in found]


class Link:
    """What both kinds have."""

    def __init__(self, session: Session, handle: int, name: str) -> None:
        self.name = name
        self.address: str | None = None
        self.filters: dict[str, str] = {}
        """Both as operators see them."""
        self.session = session
        self.handle = handle
        self.delivery_count = 0
        self.credit = 0
        self.is_detached = False
        """By us; its client has not answered."""
        self.uid = 0
        """Of its queue; 0 if it has none."""
        self.size_bytes = 0
        """The memory that it takes, judging by its `attach` frame."""
        self.fail: Callable[[Failure], object] = _nothing
        """Has the link detached for an error."""
        self.temporary = ""
        """The queue that was made for this link and ends with it, if there is one."""


class Incoming(Link):
    """On which a client publishes."""

    def __init__(self, session: Session, handle: int, name: str) -> None:
        super().__init__(session, handle, name)
        self.route: Route | None = None
        """Where all messages go; None: each says it itself."""
        self.has_key = True
        """False: the subject of each message is its routing key."""
        self.unconfirmed = 0
        """Messages whose client has not heard of them."""


class Outgoing(Link):
    """On which a client consumes."""

    def __init__(self, session: Session, handle: int, name: str, tag: str) -> None:
        """tag: of its consumer."""
        super().__init__(session, handle, name)
        self.tag = tag
        self.queue = ""
        self.waiting_bytes = 0
        """Of its frames that wait for the client's window."""
        self.sequences: deque[int] = deque()
        """The numbers that the next messages have in their queue."""
        self.size_max = 0
        """The largest message that its client takes; 0: any."""
        self.refused: list[int] = []
        """The delivery tags of the first message that was too large, and of all later ones."""
        self.acks_itself = False
        """Its messages are acknowledged when they are written."""
        self.is_settled = False
        """Its client settles nothing."""
        self.is_stream = False
        self.is_asking = False
        """Its queue is being asked what it has, to answer a drain or an echo."""
        self.is_draining = False
        self.next_flow: Flow | None = None
        """The client's latest `flow` since the queue was asked; it is handled after the answer."""
        self.is_drain_held = False
        """Its client asked for a drain, which goes on when the session's window has room."""
        self.wants: Selector | None = None
        """Says which messages of a stream its client wants; None: all."""
        self.skipped = 0
        """How many messages it didn't want."""
        self.kept: deque[tuple[int, bytes, bool]] = deque()
        """Messages of a stream, or replies, that wait for credit: delivery tag, record, whether it
        came before. Other queues keep theirs, for other consumers."""
        self.replies: ReplyConsumer | None = None
        """If it is for the replies to requests, which go past all queues."""
        self.reply_bytes = 0
        """Of the replies that are not all written yet."""
        self.unreported: list[tuple[Deliver, int, int]] = []
        """What its queue does not hear of before that is written: it would send more."""
        self.read: list[int] = []
        """Takes the delivery tags of those that are written."""

    @property
    def room(self) -> int:
        """How many more messages it may be sent now."""
        return 0 if self.session.is_held else self.credit

    def refuse(self, tag: int, size_bytes: int) -> None:
        """Hold back a message: it is too large for the client, or an earlier one was."""
        if not self.refused:
            detail = (
                f"message size ({size_bytes} bytes) > maximum message size ({self.size_max} bytes)"
            )
            self.fail(Failure(TOO_LARGE, detail))
        self.refused.append(tag)

    def take_credit(self, delivery_count: int | None, credit: int) -> None:
        """Take what `flow` says: so many messages from the client's own count on."""
        if delivery_count is None:
            delivery_count = 0
        left = (delivery_count + credit - self.delivery_count) & SERIAL
        self.credit = left if left <= SERIAL >> 1 else 0


class Requests(Link):
    """On which a client sends requests to the management node; `name` pairs it with `Responses`."""


class Responses(Outgoing):
    """On which it gets the responses."""

    def __init__(self, session: Session, handle: int, name: str) -> None:
        """name: as of the link for the requests."""
        super().__init__(session, handle, name, "")
        self.is_settled = True


def _nothing(_: Failure) -> None:
    pass


class TransferEncoder:
    """Writes the messages of one link; in the place of AMQP 0-9-1's `DeliverEncoder`."""

    def __init__(self, link: Outgoing) -> None:
        self._link = link

    def append(
        self,
        out: list[bytes | memoryview],
        delivery_tag: int,
        redelivered: bool,  # noqa: FBT001 - positional for speed: called once a delivery
        record: bytes | memoryview,
        frame_max: int,
    ) -> None:
        """Append the frames that deliver `record` to `out`, or keep it until there is credit."""
        link = self._link
        if link.wants is not None and not link.wants(memoryview(record)):
            link.skipped += 1
            link.read.append(delivery_tag)
        elif (link.is_stream or link.replies) and (link.kept or not link.room):
            link.kept.append((delivery_tag, bytes(record), redelivered))
        else:
            link.session.deliver(out, link, delivery_tag, bytes(record), redelivered=redelivered)

    def append_changed(
        self,
        out: list[bytes | memoryview],
        delivery_tag: int,
        record: Record,
        header: bytes,
        frame_max: int,
    ) -> None:
        """As `append`, with another content header payload."""
        self.append(out, delivery_tag, False, record.with_other(header), frame_max)
