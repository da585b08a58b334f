"""The arguments from which a connection's actor is built."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, TypeVar

from .codec import Codec

if TYPE_CHECKING:
    from collections.abc import Callable

    import trio

    from leveret.broker.clients.flow_control import FlowControl
    from leveret.broker.clients.services import BrokerServices
    from leveret.broker.clients.session import Session

    from .sockets import ByteStream

C_co = TypeVar("C_co", bound=Codec, covariant=True)


@dataclass(frozen=True, slots=True)
class ConnectionContext(Generic[C_co]):
    """A logged-in client's session, socket and services.

    background_nursery: the nursery for the actor's background tasks.
    hang_up: stops the reader. Called once, after the last output.
    """

    session: Session
    protocol: C_co
    stream: ByteStream
    flow: FlowControl
    services: BrokerServices
    background_nursery: trio.Nursery
    hang_up: Callable[[], None]
