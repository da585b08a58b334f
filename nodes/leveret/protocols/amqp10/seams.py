"""What the parts of a connection need of its actor."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from leveret.actors import Ref
    from leveret.broker.channels.channel import Channel
    from leveret.broker.clients.flow import Flow
    from leveret.broker.clients.rights import Rights
    from leveret.broker.clients.services import Services
    from leveret.broker.connections.one_channel import Then
    from leveret.broker.queues.messages import Deliver

    from .errors import Failure
    from .performatives import Composite
    from .session import Link, Session


class Host(Protocol):
    """See the module."""

    ref: Ref[object]
    out: list[bytes | memoryview]
    """Encoded frames of this batch."""
    user: str
    vhost: str
    rights: Rights
    flow: Flow
    services: Services

    @property
    def channel(self) -> Channel:
        """The one channel of the connection."""

    def say(self, session: Session, said: Composite) -> None:
        """Say something in a session."""

    def detach(self, link: Link, failure: Failure) -> None:
        """Detach a link for an error; its client answers."""

    def do(self, work: Coroutine[object, object, Then], refused: Callable[[Failure], None]) -> None:
        """Do work beside the actor, for which the client's next words wait.

        refused: takes why it failed.
        """

    def written(self, message: Deliver, count: int, size_bytes: int) -> None:
        """Note deliveries that leave with this batch."""

    def go_on_later(self, session: Session) -> None:
        """Write more of what waits in a session, after other clients have had their turn."""

    def beside(self, task: Awaitable[None]) -> None:
        """Run a task beside the actor."""
