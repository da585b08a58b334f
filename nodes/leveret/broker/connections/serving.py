"""One client that was let in, until it is gone: its actor, and the reader of its socket."""

from __future__ import annotations

import logging
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

import trio

from leveret.actors import Actor, ActorStopped, Pacer, Ref, supervise, tell, this_turn

from .conversation import Conversation
from .messages import Broken, HungUp, Received
from .sockets import GONE, ClientStream

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.broker.clients.flow import Flow
    from leveret.broker.clients.services import Services
    from leveret.broker.clients.session import Session

    from .codec import Codec
    from .dialect import Dialect

log = logging.getLogger(__name__)

CHUNK_BYTES: Final = 64 * 1024
"""What one receive may take: large, since each costs a system call and a turn of the loop."""

SMALL_CHUNK_BYTES: Final = 8 * 1024
"""A client whose input is expensive gets smaller chunks, down to this size."""

LARGE_CHUNK_BYTES: Final = 256 * 1024
EVENTS_MAX: Final = 512
"""A client that fills its chunks with few messages gets large chunks, so that more of its messages
share a log entry. With many small messages, a large chunk would delay the other clients. If its
consumers are behind, a large chunk would let them fall further behind."""

PACED_BYTES_MIN: Final = 2_048
PACED_BYTES_MAX: Final = 128 * 1024
"""Smaller reads are cheap whatever they contain. Of a large frame, only so much is decoded."""

CONNECTION_MAILBOX_MAX: Final = 1 << 22
"""Messages that wait for a client that does not read. Far above what its consumers' windows let
come together, because it is the queues that would crash at it."""


async def serve(
    dialect: Dialect,
    session: Session,
    ahead: list[Any],
    protocol: Codec,
    stream: ClientStream,
    flow: Flow,
    services: Services,
    arrived: Callable[[Ref[object]], None],
) -> None:
    """Serve a client until it has gone, and all that it held is returned.

    ahead: what it sent with its log-in. arrived: is told its actor's address.
    """
    log.info(
        "client connected",
        extra={"connection": session.name, "user": session.user, "vhost": session.vhost},
    )
    session.since_ms = services.directory.now_ms()
    services.counters.connections_opened += 1
    try:
        async with trio.open_nursery() as operations, supervise() as supervisor:
            with trio.CancelScope() as reading:
                actor = dialect.actor(
                    Conversation(
                        session, protocol, stream, flow, services, operations, reading.cancel
                    )
                )
                ref = supervisor.spawn(
                    _once(actor, reading.cancel),
                    f"connection {session.name}",
                    limit=CONNECTION_MAILBOX_MAX,
                )
                try:
                    arrived(ref)
                    if ahead:
                        tell(ref, Received(ahead))
                    async with trio.open_nursery() as reader:
                        # In a task of its own: all that is between a task's first call and its
                        # wait is gone through each time that it goes on.
                        reader.start_soon(
                            read, stream, protocol, ref, flow, actor.weigh, dialect.read_bytes_max
                        )
                finally:
                    tell(ref, HungUp())
            await ref.stopped()
            if ref.statistics().crashes:
                await actor.give_up()
            operations.cancel_scope.cancel()
    finally:
        services.counters.connections_closed += 1
        flow.close()


async def read(
    stream: ClientStream,
    protocol: Codec,
    ref: Ref[object],
    flow: Flow,
    weigh: Callable[[list[Any], int], int],
    bytes_max: int = 0,
) -> None:
    """Pass on what comes, as fast as the broker takes it, until the end.

    weigh: see `ConnectionActor.weigh`.
    """
    turn, pacer, unpaced = this_turn(), Pacer(), nullcontext()
    size_bytes = 0  # since the last events: it may be all of one message
    chunk_bytes = CHUNK_BYTES
    try:
        while True:
            data = await stream.receive(chunk_bytes if flow.lag is None else CHUNK_BYTES)
            if not data:
                return
            flow.silent_beats = 0
            size_bytes += len(data)
            flow.received_bytes += len(data)
            paced_bytes = len(data) + min(flow.unfinished_bytes, PACED_BYTES_MAX)
            with unpaced if paced_bytes < PACED_BYTES_MIN else await pacer.admit(paced_bytes):
                events = protocol.receive_data(data)
                if events:
                    received = Received(events)
                    with turn:
                        ref.tell(received)
                    if not received.is_taken:
                        received.queued_bytes = weigh(received.events, size_bytes)
                        flow.enqueue(received.queued_bytes)
                    size_bytes = 0
            if bytes_max:
                # A large buffer costs time even if little arrives, so its size follows the traffic.
                chunk_bytes = min(max(4 * len(data), CHUNK_BYTES), bytes_max)
            elif chunk_bytes < CHUNK_BYTES:
                chunk_bytes = CHUNK_BYTES
            elif len(data) >= CHUNK_BYTES:
                is_dense = len(events) * LARGE_CHUNK_BYTES > EVENTS_MAX * len(data)
                chunk_bytes = CHUNK_BYTES if is_dense or not events else LARGE_CHUNK_BYTES
            if paced_bytes >= PACED_BYTES_MIN:
                chunk_bytes = min(chunk_bytes, max(pacer.affordable_bytes, SMALL_CHUNK_BYTES))
            if events and not received.is_taken:
                await ref.room()
            unfinished_bytes = protocol.unfinished_bytes
            if unfinished_bytes != flow.unfinished_bytes:
                flow.assembles(unfinished_bytes)
            await flow.go()
    except (*GONE, ActorStopped):
        return
    except Exception:
        log.exception(
            "an error in Leveret ended a client's connection; please report the stack trace",
            extra={"actor": ref.name},
        )
        tell(ref, Broken())
        await ref.stopped()


class _Crashed(Actor[object]):
    """What stands behind the address of a connection whose actor crashed: it only hangs up."""

    def __init__(self, hang_up: Callable[[], None]) -> None:
        self._hang_up = hang_up

    async def start(self) -> None:
        self.ref.close()
        self._hang_up()

    def receive(self, message: object) -> None:
        """Nobody is left to do it."""


def _once(actor: Actor[object], hang_up: Callable[[], None]) -> Callable[[], Actor[object]]:
    """Return a maker that gives `actor`, and then one that hangs up.

    Half a conversation cannot be taken up again.
    """
    instances = [actor]
    return lambda: instances.pop() if instances else _Crashed(hang_up)
