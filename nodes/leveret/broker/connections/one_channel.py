"""The actor of a connection whose protocol knows no channels: all that its client says is on one.

What must wait (a queue that is declared, a consumer) runs as *work* beside the actor, like a
channel's operations, and what the client says behind it waits for it.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeVar

from leveret.actors import EndBatch, EndSlice, Pacer, is_slice_over, tell
from leveret.amqp import errors
from leveret.amqp.errors import ProtocolError
from leveret.broker.channels.channel import Channel
from leveret.broker.channels.confirms import Confirms
from leveret.broker.channels.operations.asking import error_of
from leveret.broker.queues.messages import Deliver, QueueFailed
from leveret.catalog.catalog import ChangeRefused

from .answers import Answers
from .connection import BATCH_BYTES_MAX, EVENT_BYTES, MANY, ConnectionActor
from .messages import HungUp

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from leveret.broker.channels.confirms import Confirm
    from leveret.broker.channels.transaction import End

    from .codec import Codec
    from .conversation import Conversation

    Then = Callable[[], None]
    """What the actor does when work is done."""

CHANNEL: Final = 1
"""The one channel of a connection."""
CONVERTED_BYTES: Final = 16 * 1024
"""Messages are converted in parts of this size; a larger message is a part by itself."""


D = TypeVar("D", bound="Decoder")
T = TypeVar("T")


class Decoder(Protocol):
    """What makes a client's octets into packets, or frames, or whatever its protocol has."""

    @property
    def unfinished_bytes(self) -> int:
        """See `Codec`."""

    def receive(self, data: bytes) -> list[Any]:
        """Return what `data` ends, in order; never raises."""


class OneChannelCodec(Generic[D]):
    """What the listener's reader and the connection's actor ask of such a protocol."""

    frame_max = 0

    def __init__(self, decoder: D) -> None:
        self.decoder = decoder

    @property
    def unfinished_bytes(self) -> int:
        """See `Codec`."""
        return self.decoder.unfinished_bytes

    def receive_data(self, data: bytes) -> list[Any]:
        """Return what `data` ends; the listener passes it on and looks at none."""
        return self.decoder.receive(data)

    def fail(self, error: errors.AmqpError) -> bytes:
        """Return the octets that end the conversation after a crash."""
        raise NotImplementedError


class Worked:
    """From work beside the actor: it is done, or why it failed."""

    def __init__(self, outcome: Then | ProtocolError) -> None:
        self.outcome = outcome


class _Resume:
    """From the actor itself: take more of the events that waited for work."""


class Ended(Exception):
    """The connection has ended, and with it what its work is for."""


class OneChannelConnection(ConnectionActor[Channel], Generic[T]):
    """See the module; T is what its client's publishes are answered with."""

    events_at_once = 16
    finishes_work = False
    """Work is finished, too, when nothing waits behind it and the client has left."""

    def __init__(self, conversation: Conversation[Codec]) -> None:
        super().__init__(conversation)
        self._is_working = False
        self._worked_bytes = 0
        """What the event counts that work is done for."""
        self._waiting: deque[object] = deque()
        """What came behind the work."""
        self._answers: Answers[T] = Answers()
        self._issued = 0
        """The confirm number of the last message."""
        self._offered_bytes = 0
        self._delivery_pacer = Pacer()

    # What a protocol says

    def _take(self, event: object) -> None:
        """Do what the client says; `HungUp` comes here, too, behind what waited."""
        raise NotImplementedError

    def _refused(self, error: ProtocolError) -> None:
        """Tell the client why its work failed."""
        raise NotImplementedError

    def _must_wait(self, event: object) -> bool:
        """Say whether `event` has to wait for the work that is under way."""
        raise NotImplementedError

    def _kept_bytes(self, event: object) -> int:
        """Return what an event counts while it waits."""
        raise NotImplementedError

    def _write_answers(self) -> None:
        """Write what `_answers` has to say now."""
        raise NotImplementedError

    # The rest is the same for all

    def receive(self, message: object) -> None:
        """Handle one message."""
        match message:
            case Worked():
                self._rests_on_disk = True
                self._worked(message.outcome)
            case _Resume():
                self._take_waiting()
            case Deliver():
                self._deliver_in_slices(message)
            case HungUp() if self._is_working and (self._waiting or self.finishes_work):
                # Many leave right behind what they say last, which still counts.
                self._wait(message)
                self._close_soon()
            case _:
                super().receive(message)

    def weigh(self, events: list[Any], size_bytes: int) -> int:
        """See `ConnectionActor`."""
        return sum(map(self._kept_bytes, events))

    def _deliver_in_slices(self, message: Deliver) -> None:
        """Write deliveries. What it costs to convert them is up to their publisher."""
        rest: Deliver | None = message
        while rest is not None:
            is_over = is_slice_over()
            part, rest, size_bytes = _split(rest)
            if (is_over and size_bytes >= CONVERTED_BYTES // 8) or self._delivery_pacer.must_wait(
                size_bytes
            ):
                for one in filter(None, (rest, part)):
                    self.ref.put_back(one)
                raise EndSlice(partial(self._delivery_pacer.wait, size_bytes))
            channel = self._channels.get(CHANNEL)
            with self._delivery_pacer.timing(size_bytes):
                if channel is not None and channel.consuming.deliver(part):
                    self._offered[CHANNEL] = self._touched[CHANNEL] = channel
                    self._offered_bytes += size_bytes
                    if self._offered_bytes >= CONVERTED_BYTES:
                        self._take_offered()
        if len(message.sequences) >= MANY or self._written_bytes >= BATCH_BYTES_MAX or is_over:
            raise EndBatch

    def _take_offered(self) -> None:
        self._offered_bytes = 0
        super()._take_offered()

    @property
    def channel(self) -> Channel:
        """The connection's channel.

        Raises:
            Ended: there is none any more.
        """
        try:
            return self._channels[CHANNEL]
        except KeyError:
            raise Ended from None

    @property
    def _is_open(self) -> bool:
        return CHANNEL in self._channels

    def _open(self) -> bool:
        """Open the channel, with confirms; say whether the client may have it."""
        try:
            self._open_channel(Channel, CHANNEL).publishing.confirms = Confirms()
        except errors.AmqpError as error:
            self._fail(error)
        return self._is_open

    def _settle_delivery(self, tag: int, end: End = "ack") -> None:
        """Acknowledge, reject or requeue a delivery. An error closes the connection."""
        channel = self._channels.get(CHANNEL)
        if channel is not None:
            self._touched[CHANNEL] = channel
            try:
                channel.settle(tag, end)
            except errors.AmqpError as error:
                channel.fail(error)

    def on_confirm(self, channel: int, confirm: Confirm) -> None:
        """Write the answers that have waited for this confirm."""
        self._answers.confirmed(
            confirm.tag,
            multiple=confirm.multiple,
            refused=confirm.refused,
            returned=confirm.returned is not None,
        )
        self._write_answers()

    def on_event(self, event: object) -> None:
        """Handle an event, or keep it until the running work has finished."""
        if self._is_closing or self._is_over:
            return
        if self._is_working and self._must_wait(event):
            self._wait(event)
        else:
            self._take(event)

    def _wait(self, event: object) -> None:
        self._waiting.append(event)
        self.flow.enqueue(self._kept_bytes(event))

    def work(self, work: Coroutine[object, object, Then], *, size_bytes: int = 0) -> None:
        """Do something beside this actor; what the client says waits until it is done.

        size_bytes: what is kept for it.
        """
        self._is_working, self._worked_bytes = True, size_bytes
        self.flow.enqueue(size_bytes)
        self.beside(self._work(work))

    async def _work(self, work: Coroutine[object, object, Then]) -> None:
        outcome: Then | ProtocolError
        try:
            outcome = await work
        except Ended:
            return
        except ProtocolError as error:
            outcome = error
        except (ChangeRefused, QueueFailed) as error:
            outcome = error_of(error)
        tell(self.ref, Worked(outcome))

    def _worked(self, outcome: Then | ProtocolError) -> None:
        self._is_working = False
        self.flow.dequeue(self._worked_bytes)
        if self._is_over or not self._is_open:
            return
        self._touched[CHANNEL] = self.channel
        if isinstance(outcome, ProtocolError):
            self._refused(outcome)
        else:
            outcome()
        self._take_waiting()

    def _take_waiting(self) -> None:
        is_first = True
        while self._waiting and not self._is_working and self._is_open:
            if self._event_pacer.must_wait(EVENT_BYTES) or (is_slice_over() and not is_first):
                self.ref.put_back(_Resume())
                raise EndSlice(partial(self._event_pacer.wait, EVENT_BYTES))
            is_first = False
            self._touched[CHANNEL] = self.channel
            event = self._waiting.popleft()
            self.flow.dequeue(self._kept_bytes(event))
            with self._event_pacer.timing(EVENT_BYTES):
                self._take(event)

    def make_ready(self) -> None:
        """Let the messages of new consumers flow: what must be said before them is said."""
        channel = self._channels.get(CHANNEL)
        if channel is not None:
            for tag, entry in list(channel.consumers.items()):
                if not entry.is_ready:
                    channel.consuming.ready(tag, via_mailbox=True)

    def _release(self) -> None:
        self.flow.dequeue(sum(map(self._kept_bytes, self._waiting)))
        self._waiting.clear()
        super()._release()


def _split(message: Deliver) -> tuple[Deliver, Deliver | None, int]:
    """Return the part of `message` that is converted first, the rest, and the part's size."""
    size_bytes = 0
    for count, size_bytes in enumerate(accumulate(map(len, message.records)), 1):
        if size_bytes >= CONVERTED_BYTES and count < len(message.records):
            return message.part(0, count), message.part(count), size_bytes
    return message, None, size_bytes
