"""Publishing in a window: many messages under way, each one's confirm awaited."""

from __future__ import annotations

from typing import Self

import trio

from leveret.amqp import Properties

from . import tracing
from .core.content import Body, octets_of, template_of
from .core.outcome import Outcome
from .core.window import PendingPublish
from .declarations import Asking
from .outgoing import PublisherFace


class Publisher(PublisherFace[Asking]):
    """Publishes many messages quickly; see `Channel.publisher`. Several tasks may share it.

    Examples:
        >>> async def main() -> None:
        ...     async with connect(url) as connection, connection.channel() as channel:
        ...         await channel.declare_queue("many")
        ...         async with channel.publisher("many") as publisher:
        ...             for number in range(10):
        ...                 await publisher.send(b"message %d" % number)
        ...         print(publisher.confirmed)
        >>> trio.run(main)
        10
    """

    def _set_up(self) -> None:
        self._connection = self._channel._connection
        self._senders = trio.lowlevel.ParkingLot()
        self._flushers = trio.lowlevel.ParkingLot()
        self._done = self._settled

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _: object, error: BaseException | None, *__: object) -> None:
        if error is None:
            await self.flush()

    async def send(
        self,
        body: Body,
        routing_key: str | None = None,
        *,
        properties: Properties | None = None,
    ) -> None:
        """Publish a message as soon as there is room in the window; a point of cancellation.

        Raises:
            ClientError: an earlier message failed, see `failed`; this one was not sent.

        Examples:
            >>> async def main() -> None:
            ...     async with connect(url) as connection, connection.channel() as channel:
            ...         queue = await channel.declare_queue(exclusive=True)
            ...         async with channel.publisher(queue.name) as publisher:
            ...             await publisher.send(b"one")
            ...             text = Properties(content_type="text/plain")
            ...             await publisher.send(b"two", properties=text)
            >>> trio.run(main)
        """
        await self.ready()
        if tracing.tracer is not None:
            properties = self._traced(routing_key, properties)
        template = self._template if properties is None else template_of(properties)
        octets = body if type(body) is bytes else octets_of(body)
        pending = self._channel._core.publish(
            self._exchange,
            self._routing_key if routing_key is None else routing_key,
            template.encode(len(octets)),
            octets,
            mandatory=self._mandatory,
        )
        self.in_flight += 1
        pending.notify = self._done

    async def ready(self) -> None:
        """Wait until `send` wouldn't have to wait. This is a cancellation point.

        Use it if a body contains the time at which it is sent.

        Raises:
            ClientError: an earlier message failed; see `failed`.

        Examples:
            >>> async def main() -> None:
            ...     async with connect(url) as connection, connection.channel() as channel:
            ...         queue = await channel.declare_queue(exclusive=True)
            ...         async with channel.publisher(queue.name, window=1) as publisher:
            ...             for _ in range(2):
            ...                 await publisher.ready()
            ...                 await publisher.send(b"%r" % trio.current_time())
            ...         print(publisher.confirmed)
            >>> trio.run(main)
            2
        """
        if len(self.failed) > self._told:
            self._raise()
        blocked = self._connection._core.blocked is not None
        if blocked:
            await self._connection._until_unblocked()
        await trio.lowlevel.checkpoint_if_cancelled()
        while self.in_flight >= self._window:
            await self._senders.park()

    async def flush(self) -> None:
        """Wait until every message is confirmed.

        Raises:
            ClientError: a message failed, or the wait timed out. The error's notes say how many
                more failed.

        Examples:
            >>> async def main() -> None:
            ...     async with connect(url) as connection, connection.channel() as channel:
            ...         queue = await channel.declare_queue(exclusive=True)
            ...         async with channel.publisher(queue.name) as publisher:
            ...             await publisher.send(b"one")
            ...             await publisher.flush()
            ...             print(publisher.in_flight)
            >>> trio.run(main)
            0
        """
        while self.in_flight:
            await self._flushers.park()
        if len(self.failed) > self._told:
            self._raise()
        await trio.lowlevel.checkpoint_if_cancelled()

    def _settled(self, pending: Outcome[None]) -> None:
        """The core's word that a message is confirmed, or failed."""
        self.in_flight -= 1
        if pending.error is None:
            self.confirmed += 1
        publish: PendingPublish = pending  # type: ignore[assignment]  # we gave it to no other
        if self._on_settled is not None:
            self._on_settled(publish.body, pending.error)
        elif pending.error is not None:
            self.failed.append((publish.body, pending.error))
        if self._senders:
            self._senders.unpark()
        if not self.in_flight and self._flushers:
            self._flushers.unpark_all()
