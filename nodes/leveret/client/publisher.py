"""The async `Publisher`, which keeps a window of unconfirmed messages in flight."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Self

from leveret.amqp import Properties
from leveret.amqp.fields import Value

from . import tracing
from .base_publisher import BasePublisher
from .core.content import header_template
from .core.outcome import Outcome
from .core.window import PendingPublish
from .declarations import ChannelRequests
from .payloads import Payload, encode_payload


class Publisher(BasePublisher[ChannelRequests]):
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
        self._loop = self._channel._loop
        self._waiting_senders = self._loop.parking_lot()
        self._waiting_flushers = self._loop.parking_lot()
        self._confirm_callback = self._on_confirm
        self._held_count = 0
        """How many messages have a place in the window, and wait for the end of an alarm."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _: object, error: BaseException | None, *__: object) -> None:
        if error is None:
            await self.flush()

    async def send(
        self,
        body: Payload,
        routing_key: str | None = None,
        *,
        properties: Properties | None = None,
        headers: Mapping[str, Value] | None = None,
    ) -> None:
        """Publish a message as soon as there is room in the window. This is a cancellation point.

        Raises:
            ClientError: an earlier message failed (see `failed`), so this message wasn't sent.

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
        await self._wait_for_room()
        try:
            if type(body) is not bytes or headers:
                body, properties = encode_payload(body, properties or self._properties, headers)
            if tracing.tracer is not None:
                properties = self._trace_publish(routing_key, properties)
            connection = self._connection
            if connection._core.blocked is None and not connection._held_publishes:
                self._publish(body, routing_key, properties)
                return
            self._held_count += 1
            try:
                await connection._publish_in_order(
                    partial(self._publish, body, routing_key, properties)
                )
            finally:
                self._held_count -= 1
        except BaseException:
            self._waiting_senders.unpark()  # no confirm will wake the next sender
            raise

    def _publish(self, body: bytes, routing_key: str | None, properties: Properties | None) -> None:
        template = self._header_template if properties is None else header_template(properties)
        pending = self._channel._core.publish(
            self._exchange,
            self._routing_key if routing_key is None else routing_key,
            template.encode(len(body)),
            body,
            mandatory=self._mandatory,
        )
        self.in_flight += 1
        pending.notify = self._confirm_callback

    async def ready(self) -> None:
        """Wait until `send` wouldn't have to wait. This is a cancellation point.

        Call this before you build a body that contains its own send time.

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
        await self._wait_for_room()
        while self._connection._core.blocked is not None:
            self._waiting_senders.unpark()  # this task may give up, and never use the room
            await self._connection._publish_in_order(lambda: None)
            await self._wait_for_room()

    async def _wait_for_room(self) -> None:
        if len(self.failed) > self._reported_failure_count:
            self._raise_new_failures()
        await self._loop.checkpoint_if_cancelled()
        while self.in_flight + self._held_count >= self._window:
            await self._connection._limit(self._waiting_senders.park())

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
            await self._connection._limit(self._waiting_flushers.park())
        if len(self.failed) > self._reported_failure_count:
            self._raise_new_failures()
        await self._loop.checkpoint_if_cancelled()

    def _on_confirm(self, pending: Outcome[None]) -> None:
        """Handle the confirm or failure of one message."""
        self.in_flight -= 1
        if pending.error is None:
            self.confirmed += 1
        publish: PendingPublish = pending  # type: ignore[assignment]  # only publishes use this callback
        if self._on_settled is not None:
            self._on_settled(publish.body, pending.error)
        elif pending.error is not None:
            self.failed.append((publish.body, pending.error))
        if self._waiting_senders:
            self._waiting_senders.unpark()
        if not self.in_flight and self._waiting_flushers:
            self._waiting_flushers.unpark_all()
