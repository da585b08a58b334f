"""Connections as Celery projects use kombu's.

They check that the broker is there, count what waits in a queue, or send a message that is no task.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from types import SimpleNamespace, TracebackType
from typing import Any, Final, NamedTuple, Self
from urllib.parse import unquote, urlsplit

from leveret.client import ChannelClosed, ClientError, Properties, blocking
from leveret.client.address import without_password
from leveret.tasks import content
from leveret.tasks.endpoint.link import declare as declare_in
from leveret.tasks.endpoint.link import declare_exchange
from leveret.tasks.endpoint.urls import broker_urls
from leveret.tasks.exceptions import OperationalError
from leveret.tasks.routing import Exchange, Queue

from .exceptions import ChannelError


class queue_declare_ok_t(NamedTuple):  # noqa: N801 - the name that py-amqp gives it
    """A queue, and how much is in it."""

    queue: str
    message_count: int
    consumer_count: int


class Connection:
    """A connection that is made when it is needed; `with` closes it.

    hostname: the broker's URL. opened: returns a channel; without it one is opened by the URL.

    Examples:
        >>> def waiting(url: str) -> int:
        ...     with Connection(url) as connection:
        ...         return connection.default_channel.queue_declare("celery", passive=True)[1]
    """

    transport: Final = SimpleNamespace(driver_type="amqp", driver_name="leveret")

    def __init__(
        self,
        hostname: str | Sequence[str] | None = None,
        *,
        opened: Callable[[], blocking.Channel] | None = None,
        connect_timeout: float = 5.0,
        **_: object,
    ) -> None:
        self._urls = broker_urls(hostname)
        self._opened = opened
        self._timeout_s = connect_timeout
        self._owned: blocking.Connection | None = None
        self._channel: blocking.Channel | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.release()

    def __getattr__(self, name: str) -> Any:
        """What a channel of `leveret.client.blocking` has, a connection of an app has, too."""
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self.connect(), name)

    @property
    def connected(self) -> bool:
        """Whether there is a connection."""
        return self._channel is not None

    def connect(self) -> blocking.Channel:
        """Connect, unless that is done.

        Raises:
            OperationalError: there is no broker.
        """
        if self._channel is None:
            try:
                if self._opened is not None:
                    self._channel = self._opened()
                else:
                    self._owned = blocking.connect(self._urls, timeout_s=self._timeout_s)
                    self._channel = self._owned.channel()
            except ClientError as error:
                raise OperationalError(str(error)) from error
        return self._channel

    def ensure_connection(self, *_: object, **__: object) -> Self:
        """Connect.

        Raises:
            OperationalError: there is no broker.
        """
        self.connect()
        return self

    def release(self) -> None:
        """Close it."""
        channel, self._channel = self._channel, None
        owned, self._owned = self._owned, None
        if channel is not None:
            channel.close()
        if owned is not None:
            owned.close()

    close = release

    def clone(self, **_: object) -> Connection:
        """Return a new connection to the same broker."""
        return Connection(self._urls, connect_timeout=self._timeout_s)

    def as_uri(self, include_password: bool = False) -> str:  # noqa: FBT001, FBT002 - as in kombu
        """Return where the broker is."""
        return self._urls[0] if include_password else without_password(self._urls[0], "**")

    def info(self) -> dict[str, object]:
        """Return the parts of the URL."""
        found = urlsplit(self._urls[0])
        return {
            "transport": "amqp",
            "hostname": found.hostname,
            "port": found.port,
            "userid": found.username,
            "virtual_host": unquote(found.path[1:]),
        }

    def channel(self) -> Channel:
        """Return a channel."""
        return Channel(self)

    default_channel = property(channel)

    def Producer(self, *args: Any, **options: Any) -> Producer:  # noqa: N802 - kombu's name
        """Return what sends messages."""
        return Producer(self, *args, **options)


class Channel:
    """The AMQP methods that projects call. Each raises `ChannelError` if the broker refuses."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @contextmanager
    def _open(self) -> Generator[blocking.Channel]:
        """Yield the client's channel, and raise `ChannelError` if the broker refuses something."""
        try:
            yield self.connection.connect()
        except ChannelClosed as error:
            self.connection.release()  # the next use opens another channel
            raise ChannelError(str(error)) from error

    def declare(self, entity: Queue | Exchange) -> None:
        """Create an exchange, or a queue with its exchanges and bindings."""
        with self._open() as channel:
            if not isinstance(entity, Exchange):
                declare_in(channel, entity)
            elif entity.name and not entity.no_declare:
                declare_exchange(channel, entity)

    def queue_declare(
        self,
        queue: str = "",
        passive: bool = False,  # noqa: FBT001, FBT002 - as in py-amqp
        **options: Any,
    ) -> queue_declare_ok_t:
        """Create a queue. With `passive`, only look at it."""
        given = _only(options, "durable", "exclusive", "auto_delete", "arguments")
        with self._open() as channel:
            found = channel.declare_queue(queue, passive=passive, **given)
        return queue_declare_ok_t(found.name, found.message_count, found.consumer_count)

    def exchange_declare(self, exchange: str, type: str = "direct", **options: Any) -> None:  # noqa: A002 - as in py-amqp
        """Create an exchange. With `passive`, only check that it exists."""
        given = _only(options, "passive", "durable", "auto_delete", "arguments")
        with self._open() as channel:
            channel.declare_exchange(exchange, type, **given)

    def queue_bind(
        self, queue: str, exchange: str = "", routing_key: str = "", **options: Any
    ) -> None:
        """Bind a queue to an exchange."""
        with self._open() as channel:
            channel.bind_queue(queue, exchange, routing_key, **_only(options, "arguments"))

    def basic_get(self, queue: str, no_ack: bool = False) -> Message | None:  # noqa: FBT001, FBT002
        """Return the next message of a queue, or None if the queue is empty."""
        with self._open() as channel:
            found = channel.get(queue, no_ack=no_ack)
        return None if found is None else Message(found)

    def queue_purge(self, queue: str, **_: object) -> int:
        """Delete the waiting messages, and return how many there were."""
        with self._open() as channel:
            return channel.purge_queue(queue)

    def queue_delete(self, queue: str, **options: Any) -> int:
        """Delete a queue, and return how many messages were in it."""
        with self._open() as channel:
            return channel.delete_queue(queue, **_only(options, "if_unused", "if_empty"))

    def exchange_delete(self, exchange: str, **_: object) -> None:
        """Delete an exchange."""
        with self._open() as channel:
            channel.delete_exchange(exchange)

    def close(self) -> None:
        """Do nothing, because the channel is closed with its connection."""


def _only(options: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: options[name] for name in names if name in options}


class Message:
    """A message that was fetched; settle it once, unless it was fetched with `no_ack`."""

    def __init__(self, found: blocking.Message) -> None:
        self._found = found
        self.body = found.body
        self.headers = dict(found.headers)
        self.content_type = found.properties.content_type
        self.properties = {
            name: value
            for name in ("correlation_id", "reply_to", "priority", "delivery_mode")
            if (value := getattr(found.properties, name)) is not None
        }
        self.delivery_info = {"exchange": found.exchange, "routing_key": found.routing_key}

    def decode(self) -> Any:
        """Return the value.

        Raises:
            ContentDisallowed: it is neither JSON nor MessagePack.
        """
        accept = content.accepted(["json", "msgpack"])
        return content.decode(self.content_type, self.body, accept)

    payload = property(decode)

    def ack(self) -> None:
        """Be done with it."""
        self._found.ack()

    def reject(self, requeue: bool = False) -> None:  # noqa: FBT001, FBT002 - as in kombu
        """Refuse it, for a dead-letter exchange if its queue has one."""
        self._found.reject(requeue=requeue)

    def requeue(self) -> None:
        """Give it back."""
        self.reject(requeue=True)


class Producer:
    """Sends messages that are no tasks.

    Examples:
        >>> def tell(connection: Connection) -> None:
        ...     queue = Queue("news", Exchange("news"), routing_key="news")
        ...     producer = connection.Producer(serializer="json")
        ...     producer.publish({"hares": 3}, exchange="news", routing_key="news", declare=[queue])
    """

    def __init__(
        self,
        channel: Any,
        exchange: Exchange | str = "",
        routing_key: str = "",
        serializer: str = "json",
        **_: object,
    ) -> None:
        self.connection: Connection = getattr(channel, "connection", None) or channel
        self._exchange, self._routing_key, self._serializer = exchange, routing_key, serializer

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """The connection stays."""

    def publish(
        self,
        body: Any,
        routing_key: str | None = None,
        *,
        exchange: Exchange | str | None = None,
        serializer: str | None = None,
        headers: dict[str, Any] | None = None,
        declare: Iterable[Queue | Exchange] | None = (),
        expiration: float | None = None,
        priority: int = 0,
        mandatory: bool = False,
        correlation_id: str | None = None,
        reply_to: str | None = None,
        content_type: str | None = None,
        **_: object,
    ) -> None:
        """Send a message, and wait until the broker has it.

        declare: queues to make before. expiration: in seconds.
        """
        for entity in declare or ():
            self.connection.channel().declare(entity)
        if content_type and isinstance(body, str | bytes):
            octets = body.encode() if isinstance(body, str) else body
            written = content.Content(content_type, "utf-8", octets)
        else:
            written = content.encode(body, serializer or self._serializer)
        to = self._exchange if exchange is None else exchange
        self.connection.connect().publish(
            written.body,
            self._routing_key if routing_key is None else routing_key,
            exchange=to if isinstance(to, str) else to.name,
            mandatory=mandatory,
            properties=Properties(
                content_type=written.content_type,
                content_encoding=written.content_encoding,
                headers=headers,
                delivery_mode=2,
                priority=priority,
                expiration=None if expiration is None else str(int(expiration * 1000)),
                correlation_id=correlation_id,
                reply_to=reply_to,
            ),
        )
