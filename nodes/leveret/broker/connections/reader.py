"""Runs a logged-in client's actor and the task that reads its socket."""

from __future__ import annotations

import logging
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

import trio

from leveret.actors import Actor, ActorStopped, Pacer, Ref, current_turn, supervise, tell

from .context import ConnectionContext
from .messages import ClientDisconnected, EventsReceived, TaskCrashed
from .sockets import DISCONNECT_ERRORS, ClientStream

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.broker.clients.flow_control import FlowControl
    from leveret.broker.clients.services import BrokerServices
    from leveret.broker.clients.session import Session

    from .codec import Codec
    from .poller import SocketPoller
    from .protocol_handler import ProtocolHandler

log = logging.getLogger(__name__)

READ_BYTES: Final = 64 * 1024
"""The default size of a socket read.

It is large because each read costs a system call and an event loop iteration."""

SMALL_READ_BYTES: Final = 8 * 1024
"""The minimum read size, used for clients whose input is expensive to decode."""

LARGE_READ_BYTES: Final = 256 * 1024
EVENTS_PER_LARGE_READ_MAX: Final = 512
"""The read size is increased only if a large read would contain at most this many events.

Larger reads let more of a client's messages share a log entry. With many small messages,
however, a large read would delay other clients. Reads also keep their default size while the
queue's consumers lag, so that these don't fall further behind."""

PACED_BYTES_MIN: Final = 2_048
PACED_BYTES_MAX: Final = 128 * 1024
"""The maximum number of bytes of a partly received frame that count as decoding work.

No more of such a frame is decoded in one read. Reads below `PACED_BYTES_MIN` are always cheap,
so they aren't paced at all."""

CONNECTION_MAILBOX_MAX: Final = 1 << 22
"""The maximum number of messages in a connection's mailbox.

A queue that sends to a full mailbox crashes, so this is far above what the consumers' delivery
windows allow."""


async def serve_connection(
    handler: ProtocolHandler,
    session: Session,
    early_events: list[Any],
    protocol: Codec,
    stream: ClientStream,
    flow: FlowControl,
    services: BrokerServices,
    poller: SocketPoller,
    on_started: Callable[[Ref[object]], None],
) -> None:
    """Serve a client until it disconnects and its resources are released.

    early_events: events that the client sent along with its login.
    on_started: called with the address of the connection's actor.
    """
    log.info(
        "client connected",
        extra={"connection": session.name, "user": session.user, "vhost": session.vhost},
    )
    session.connected_at_ms = services.directory.now_ms()
    services.counters.connections_opened += 1
    try:
        async with trio.open_nursery() as operations, supervise() as supervisor:
            with trio.CancelScope() as reading:
                actor = handler.make_actor(
                    ConnectionContext(
                        session, protocol, stream, flow, services, operations, reading.cancel
                    )
                )
                ref = supervisor.spawn(
                    _non_restarting_factory(actor, reading.cancel),
                    f"connection {session.name}",
                    limit=CONNECTION_MAILBOX_MAX,
                )
                try:
                    on_started(ref)
                    if session.outside_user is not None:
                        actor.start_background(actor.close_at_expiry(session.outside_user))
                    if early_events:
                        tell(ref, EventsReceived(early_events))
                    async with trio.open_nursery() as reader:
                        # A separate task keeps the coroutine stack short. Every wake-up passes
                        # through the whole stack.
                        reader.start_soon(
                            read_socket,
                            stream,
                            protocol,
                            ref,
                            flow,
                            actor.estimate_memory,
                            handler.read_bytes_max,
                            poller,
                        )
                finally:
                    tell(ref, ClientDisconnected())
            await ref.wait_stopped()
            if ref.statistics().crashes:
                await actor.clean_up_after_crash()
            operations.cancel_scope.cancel()
    finally:
        services.counters.connections_closed += 1
        flow.close()


async def read_socket(
    stream: ClientStream,
    protocol: Codec,
    ref: Ref[object],
    flow: FlowControl,
    estimate_memory: Callable[[list[Any], int], int],
    bytes_max: int = 0,
    poller: SocketPoller | None = None,
) -> None:
    """Read, decode and forward the client's input, under flow control, until it ends.

    estimate_memory: see `ConnectionActor.estimate_memory`.
    poller: reads for this task whenever it can.
    """
    reader, turn = _Reader(protocol, ref, flow, estimate_memory, bytes_max), current_turn()
    try:
        with nullcontext() if poller is None else poller.watch(stream, reader) as poll:
            while (data := await (poll() if poll else stream.receive(reader.read_bytes))) != b"":
                if data is not None:
                    if not reader.try_admit(data):
                        await reader.wait_for_slice()
                    started_s = trio.current_time()
                    with turn:
                        reader.forward(data)
                    if reader.after_turn((trio.current_time() - started_s) / len(data)):
                        continue
                await reader.wait_until_readable()
    except (*DISCONNECT_ERRORS, ActorStopped):
        return
    except Exception:
        log.exception(
            "an error in Leveret ended a client's connection; please report the stack trace",
            extra={"actor": ref.name},
        )
        tell(ref, TaskCrashed())
        await ref.wait_stopped()


class _Reader:
    """Turns a client's input into events for its actor, and decides when and how much to read."""

    def __init__(
        self,
        protocol: Codec,
        ref: Ref[object],
        flow: FlowControl,
        estimate_memory: Callable[[list[Any], int], int],
        bytes_max: int,
    ) -> None:
        self._protocol = protocol
        self._ref = ref
        self._flow = flow
        self._estimate_memory = estimate_memory
        self._bytes_max = bytes_max
        self._pacer = Pacer()
        self.read_bytes = READ_BYTES
        """The size of the next read."""
        self._last_read_bytes = self._paced_bytes = self._event_count = 0
        self._undecoded_bytes = 0
        """The number of bytes read since the last complete event."""
        self._received: EventsReceived | None = None
        """The events of the latest read, until the turn has ended."""
        self._is_actor_busy = False

    async def wait_for_slice(self) -> None:
        """Wait until the input that `try_admit` has refused may be handled."""
        await self._pacer.admit(self._paced_bytes)

    async def wait_until_readable(self) -> None:
        """Wait until the connection's actor and its flow control allow the next read."""
        if self._is_actor_busy:
            await self._ref.wait_for_room()
        await self._flow.wait_until_readable()

    def try_admit(self, data: bytes) -> bool:
        """Return whether `data` may be handled now, in a turn with other clients' input."""
        self._paced_bytes = size_bytes = len(data)
        if self._flow.unfinished_bytes:
            self._paced_bytes = size_bytes + min(self._flow.unfinished_bytes, PACED_BYTES_MAX)
        return self._paced_bytes < PACED_BYTES_MIN or self._pacer.try_share(self._paced_bytes)

    def forward(self, data: bytes) -> None:
        """Decode `data`, and send the events to the connection's actor."""
        flow = self._flow
        self._last_read_bytes = size_bytes = len(data)
        flow.missed_heartbeats = 0
        flow.received_bytes += size_bytes
        self._undecoded_bytes += size_bytes
        if events := self._protocol.receive_data(data):
            self._event_count = len(events)
            self._received = EventsReceived(events)
            self._ref.tell(self._received)

    def after_turn(self, s_per_byte: float) -> bool:
        """Finish a read after the actors have run. Return whether the next may follow at once.

        s_per_byte: the duration of the turn, divided by the size of all input that shared it.
        """
        flow, received, self._received = self._flow, self._received, None
        self._is_actor_busy = False
        if received is not None:
            if not received.is_handled:
                self._is_actor_busy = True
                received.queued_bytes = self._estimate_memory(
                    received.events, self._undecoded_bytes
                )
                flow.charge_queued_input(received.queued_bytes)
            self._undecoded_bytes = 0
        if self._paced_bytes >= PACED_BYTES_MIN:
            self._pacer.record(s_per_byte * self._last_read_bytes, self._paced_bytes)
            self._choose_read_size(0 if received is None else self._event_count)
        else:
            self.read_bytes = READ_BYTES
        unfinished_bytes = self._protocol.unfinished_bytes
        if unfinished_bytes != flow.unfinished_bytes:
            flow.set_unfinished_bytes(unfinished_bytes)
        return flow.is_readable() and not (self._is_actor_busy and self._ref.is_congested)

    def _choose_read_size(self, event_count: int) -> None:
        """Follow the traffic, because a large buffer costs time even if little arrives."""
        last_bytes, size_bytes = self._last_read_bytes, max(self.read_bytes, READ_BYTES)
        if self._flow.lag is not None:
            size_bytes = READ_BYTES
        elif self._bytes_max:
            size_bytes = min(max(4 * last_bytes, READ_BYTES), self._bytes_max)
        elif last_bytes >= READ_BYTES:
            is_dense = event_count * LARGE_READ_BYTES > EVENTS_PER_LARGE_READ_MAX * last_bytes
            size_bytes = READ_BYTES if is_dense else LARGE_READ_BYTES
        self.read_bytes = min(size_bytes, max(self._pacer.slice_budget_bytes, SMALL_READ_BYTES))


class _CrashedConnection(Actor[object]):
    """Replaces a crashed connection actor, and only closes the connection."""

    def __init__(self, hang_up: Callable[[], None]) -> None:
        self._hang_up = hang_up

    async def start(self) -> None:
        self.ref.close()
        self._hang_up()

    def receive(self, message: object) -> None:
        """Ignore the message."""


def _non_restarting_factory(
    actor: Actor[object], hang_up: Callable[[], None]
) -> Callable[[], Actor[object]]:
    """Return a factory that returns `actor` first, and a `_CrashedConnection` after that.

    A connection can't be resumed halfway through.
    """
    instances = [actor]
    return lambda: instances.pop() if instances else _CrashedConnection(hang_up)
