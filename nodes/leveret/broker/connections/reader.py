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
) -> None:
    """Read, decode and forward the client's input, under flow control, until it ends.

    estimate_memory: see `ConnectionActor.estimate_memory`.
    """
    turn, pacer, unpaced = current_turn(), Pacer(), nullcontext()
    size_bytes = 0  # This counts the bytes read since the last complete event.
    read_bytes = READ_BYTES
    try:
        while True:
            data = await stream.receive(read_bytes if flow.lag is None else READ_BYTES)
            if not data:
                return
            flow.missed_heartbeats = 0
            size_bytes += len(data)
            flow.received_bytes += len(data)
            paced_bytes = len(data) + min(flow.unfinished_bytes, PACED_BYTES_MAX)
            with unpaced if paced_bytes < PACED_BYTES_MIN else await pacer.admit(paced_bytes):
                events = protocol.receive_data(data)
                if events:
                    received = EventsReceived(events)
                    with turn:
                        ref.tell(received)
                    if not received.is_handled:
                        received.queued_bytes = estimate_memory(received.events, size_bytes)
                        flow.charge_queued_input(received.queued_bytes)
                    size_bytes = 0
            if bytes_max:
                # A large read buffer costs time even if little data arrives, so adapt its size to
                # the traffic.
                read_bytes = min(max(4 * len(data), READ_BYTES), bytes_max)
            elif read_bytes < READ_BYTES:
                read_bytes = READ_BYTES
            elif len(data) >= READ_BYTES:
                is_dense = len(events) * LARGE_READ_BYTES > EVENTS_PER_LARGE_READ_MAX * len(data)
                read_bytes = READ_BYTES if is_dense or not events else LARGE_READ_BYTES
            if paced_bytes >= PACED_BYTES_MIN:
                read_bytes = min(read_bytes, max(pacer.slice_budget_bytes, SMALL_READ_BYTES))
            if events and not received.is_handled:
                await ref.wait_for_room()
            unfinished_bytes = protocol.unfinished_bytes
            if unfinished_bytes != flow.unfinished_bytes:
                flow.set_unfinished_bytes(unfinished_bytes)
            await flow.wait_until_readable()
    except (*DISCONNECT_ERRORS, ActorStopped):
        return
    except Exception:
        log.exception(
            "an error in Leveret ended a client's connection; please report the stack trace",
            extra={"actor": ref.name},
        )
        tell(ref, TaskCrashed())
        await ref.wait_stopped()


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
