"""Where the messages of a task go: queues with their exchanges, and routes by name. Pure.

`Queue` and `Exchange` take what kombu's take, and kombu's own are taken, too, so `task_queues`
stays as it is.
"""

from __future__ import annotations

import copy
import fnmatch
import importlib
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Self
from uuid import uuid4

from .exceptions import ImproperlyConfigured, QueueNotFound

if TYPE_CHECKING:
    from .configuration import Configuration


class _Entity:
    """The base class of queues and exchanges, which work through a channel of `kombu`."""

    channel: Any = None

    def bind(self, channel: Any) -> Self:
        """Return a copy whose methods use a channel, or a connection."""
        bound = copy.copy(self)
        bound.channel = channel
        return bound

    __call__ = maybe_bind = bind

    def _channel(self, given: Any = None) -> Any:
        found = given or self.channel
        if found is None:
            raise ImproperlyConfigured(
                "this queue or exchange has no channel. Pass one, as in queue(channel).declare()"
            )
        return getattr(found, "default_channel", found)

    def declare(self, *_: object, channel: Any = None, **__: object) -> None:
        """Create it in the broker. A queue is created with its exchanges and bindings."""
        self._channel(channel).declare(self)


@dataclass
class Exchange(_Entity):
    """An exchange, as kombu's.

    delivery_mode: taken, but a task's message is persistent unless the task or the setting
    `task_default_delivery_mode` says otherwise.

    Examples:
        >>> Exchange("media", type="topic").type
        'topic'
    """

    name: str = ""
    type: str = "direct"
    durable: bool = True
    auto_delete: bool = False
    arguments: Mapping[str, Any] = field(default_factory=dict)
    delivery_mode: int | str | None = None
    no_declare: bool = False

    def __hash__(self) -> int:
        return hash(self.name)

    def delete(self, *_: object, **__: object) -> None:
        """Delete the exchange."""
        self._channel().exchange_delete(self.name)


_LIMITS: Final = {
    "max_priority": ("x-max-priority", 1),
    "max_length": ("x-max-length", 1),
    "max_length_bytes": ("x-max-length-bytes", 1),
    "message_ttl": ("x-message-ttl", 1000),
    "expires": ("x-expires", 1000),
}
"""Attributes of kombu's queues, and the arguments that say the same: the broker counts in ms."""


def _declared_with(queue: Any) -> dict[str, Any]:
    """Return the arguments of a queue, which may be one of kombu's."""
    found = dict(queue.queue_arguments or {})
    for name, (argument, factor) in _LIMITS.items():
        value = getattr(queue, name, None)
        if value is not None:
            found.setdefault(argument, int(value * factor))
    return found


@dataclass(frozen=True)
class binding:  # noqa: N801 - kombu's name
    """One of several bindings of a queue: `Queue("media", [binding(images, "png"), …])`."""

    exchange: Exchange
    routing_key: str = ""
    arguments: Mapping[str, Any] | None = None


@dataclass
class Queue(_Entity):
    """A queue and what binds it, as kombu's.

    exchange: may be given by its name. routing_key: of its binding, and of what is sent to it
    through a topic exchange. message_ttl, expires: in seconds.

    Examples:
        >>> Queue("hipri", Exchange("hipri"), routing_key="hipri").name
        'hipri'
    """

    name: str = ""
    exchange: Exchange | None = None
    routing_key: str = ""
    durable: bool = True
    exclusive: bool = False
    auto_delete: bool = False
    queue_arguments: Mapping[str, Any] = field(default_factory=dict)
    max_priority: int | None = None
    alias: str = ""
    """Of a `Broadcast`: the name by which tasks and workers choose it."""
    max_length: int | None = None
    max_length_bytes: int | None = None
    message_ttl: float | None = None
    expires: float | None = None
    bindings: Iterable[binding] = ()
    binding_arguments: Mapping[str, Any] | None = None
    consumer_arguments: Mapping[str, Any] | None = None
    no_ack: bool = False
    """Accepted, but workers always acknowledge tasks."""
    no_declare: bool = False
    """Accepted, but workers always declare their queues."""

    def __post_init__(self) -> None:
        given: object = self.exchange
        if isinstance(given, str):
            self.exchange = Exchange(given)
        elif isinstance(given, list | tuple | set):
            self.exchange, self.bindings = None, given

    def __hash__(self) -> int:
        return hash(self.name)

    @property
    def all_bindings(self) -> list[binding]:
        """The bindings that are declared with it."""
        if self.exchange is None or not self.exchange.name:
            return list(self.bindings)
        return [binding(self.exchange, self.routing_key, self.binding_arguments), *self.bindings]

    @property
    def arguments(self) -> dict[str, Any]:
        """What it is declared with."""
        return _declared_with(self)

    def queue_declare(self, *_: object, passive: bool = False, channel: Any = None) -> Any:
        """Create the queue without its bindings, or only look at it; return its name and counts."""
        return self._channel(channel).queue_declare(
            self.name,
            passive=passive,
            durable=self.durable,
            exclusive=self.exclusive,
            auto_delete=self.auto_delete,
            arguments=self.arguments,
        )

    def get(self, no_ack: bool | None = None, **_: object) -> Any:  # noqa: FBT001 - as in kombu
        """Return the next message, or None if the queue is empty."""
        return self._channel().basic_get(self.name, self.no_ack if no_ack is None else no_ack)

    def purge(self, *_: object, **__: object) -> int:
        """Delete the waiting messages, and return how many there were."""
        return int(self._channel().queue_purge(self.name))

    def delete(self, *_: object, **options: bool) -> int:
        """Delete the queue, and return how many messages were in it."""
        return int(self._channel().queue_delete(self.name, **options))


class Broadcast(Queue):
    """A queue of which every worker has its own: each of them runs the task.

    Examples:
        >>> Broadcast("reload").exchange.type
        'fanout'
    """

    def __init__(self, name: str, queue: str = "", *, unique: bool = False, **options: Any) -> None:
        if unique or not queue:
            queue = f"{queue or 'bcast'}.{uuid4()}"
        given = {"exchange": Exchange(name, type="fanout"), "auto_delete": True, "alias": name}
        super().__init__(name=queue, **{**given, **options})


@dataclass(frozen=True)
class Route:
    """Where one message goes.

    queue: what is declared before, if it is known; of a `Broadcast` its exchange alone.
    """

    exchange: str
    routing_key: str
    queue: Queue | None = None


_PLACE: Final = ("queue", "exchange")
"""Options of a call that say where it goes, whatever its route; a `routing_key` alone does not."""
Router = Callable[..., "Mapping[str, Any] | str | None"]


class Queues(dict[str, Queue]):
    """The queues of an app by name: `app.amqp.queues`."""

    added: tuple[Queue | str, ...] = ()

    def select_add(self, queue: Queue | str) -> None:
        """Make the worker that is starting consume one more queue."""
        self.added += (queue,)


class Routes:
    """The queues of an app, and the way to them."""

    def __init__(self, conf: Configuration) -> None:
        self._conf = conf
        self.default = self._made(
            conf.task_default_queue,
            exchange=_name_of(conf.task_default_exchange),
            kind=conf.task_default_exchange_type,
            routing_key=conf.task_default_routing_key,
        )
        configured = self._configured(conf.task_queues)
        by_name = {queue.alias or queue.name: queue for queue in configured}
        self.queues = Queues(by_name or {self.default.name: self.default})
        self.default = self.queues.get(self.default.name, self.default)
        self._routers = [_router(one) for one in _listed(conf.task_routes)]

    def _configured(self, written: Any) -> Iterable[Queue]:
        if written is None:
            return
        if not isinstance(written, Iterable) or isinstance(written, str):
            raise ImproperlyConfigured(
                "task_queues must be a list of Queue(…), or a dictionary with queue names as "
                f"keys, but it is {written!r}"
            )
        if isinstance(written, Mapping):
            for name, options in written.items():
                if not isinstance(options, Mapping):
                    raise ImproperlyConfigured(
                        f"task_queues: {name!r} must be a dictionary, such as {{'exchange': "
                        f"'media', 'routing_key': 'image.#'}}, not {options!r}"
                    )
                yield self._made(
                    name,
                    exchange=options.get("exchange"),
                    kind=options.get("exchange_type"),
                    routing_key=options.get("routing_key") or options.get("binding_key"),
                    arguments=options.get("queue_arguments"),
                )
            return
        for one in written:
            yield self._made(one) if isinstance(one, str) else self._completed(one)

    def _made(
        self,
        name: str,
        *,
        exchange: str | None = None,
        kind: str | None = None,
        routing_key: str | None = None,
        arguments: Mapping[str, Any] | None = None,
    ) -> Queue:
        """Return a queue by what is said of it; the rest is as Celery makes it."""
        return Queue(
            name,
            Exchange(exchange or name, type=kind or "direct"),
            routing_key or name,
            queue_arguments=arguments or {},
            max_priority=self._conf.task_queue_max_priority,
        )

    def _completed(self, queue: Any) -> Queue:
        """Return a queue that somebody made, with what its exchange and key are by default."""
        name, exchange = queue.name, queue.exchange
        is_broadcast = any(base.__name__ == "Broadcast" for base in type(queue).__mro__)
        if exchange is None or not exchange.name:
            default = _name_of(self._conf.task_default_exchange) or self._conf.task_default_queue
            exchange = Exchange(default, type=self._conf.task_default_exchange_type)
        return Queue(
            name,
            Exchange(
                exchange.name,
                type=exchange.type,
                durable=exchange.durable,
                auto_delete=exchange.auto_delete,
                arguments=exchange.arguments or {},
                no_declare=exchange.no_declare,
            ),
            queue.routing_key or self._conf.task_default_routing_key or name,
            durable=queue.durable,
            exclusive=queue.exclusive,
            auto_delete=queue.auto_delete,
            queue_arguments=_declared_with(queue),
            max_priority=getattr(queue, "max_priority", None) or self._conf.task_queue_max_priority,
            alias=queue.alias if is_broadcast else "",
            bindings=tuple(queue.bindings),
            binding_arguments=queue.binding_arguments,
            consumer_arguments=queue.consumer_arguments,
        )

    def queue(self, name: str | Queue) -> Queue:
        """Return the queue of that name, made if it is not configured, or complete a queue.

        Raises:
            QueueNotFound: it is not, and `task_create_missing_queues` is off.
        """
        if not isinstance(name, str):
            return self._completed(name)
        found = self.queues.get(name)
        if found is None:
            if not self._conf.task_create_missing_queues:
                raise QueueNotFound(
                    f"queue {name!r} is not in task_queues, and task_create_missing_queues is off"
                )
            found = self.queues[name] = self._made(name)
        return found

    def options(
        self,
        name: str,
        args: object,
        kwargs: object,
        given: Mapping[str, Any],
        *,
        task: object = None,
    ) -> dict[str, Any]:
        """Return the options of a call: the given ones, then the first route that fits."""
        given = dict(given)  # a router may change them
        if not self._routers or any(given.get(key) is not None for key in _PLACE):
            return given
        for router in self._routers:
            found = router(name, args, kwargs, given, task=task)
            if found:
                if not isinstance(found, str | Mapping):
                    raise ImproperlyConfigured(
                        f"task_routes: the route for {name!r} must be a queue's name or a "
                        f"dictionary such as {{'queue': 'feeds'}}, not {found!r}"
                    )
                route = {"queue": found} if isinstance(found, str) else dict(found)
                route.update({key: value for key, value in given.items() if value is not None})
                return route
        return given

    def route(self, options: Mapping[str, Any]) -> Route:
        """Return where the options of a call send its message."""
        wanted = options.get("queue")
        exchange = options.get("exchange")
        routing_key = options.get("routing_key")
        if wanted is None and exchange is not None:
            return Route(getattr(exchange, "name", exchange), routing_key or "")
        queue = self.default if wanted is None else self.queue(wanted)
        assert queue.exchange is not None, "queues are completed"
        if queue.exchange.type == "direct" and exchange is None:
            return Route("", queue.name, queue)
        target = getattr(exchange, "name", exchange) or queue.exchange.name
        return Route(target, routing_key or queue.routing_key, queue)


def _name_of(exchange: Any) -> Any:
    """Return the name of an exchange, which a setting may give as an object."""
    return getattr(exchange, "name", exchange)


def _listed(written: Any) -> list[Any]:
    if written is None:
        return []
    return list(written) if isinstance(written, list | tuple) else [written]


def _router(written: Any) -> Router:
    """Return the function that a route in `task_routes` stands for."""
    if isinstance(written, str):
        module, _, name = written.replace(":", ".").rpartition(".")
        try:
            found = getattr(importlib.import_module(module), name)
        except (ImportError, AttributeError, ValueError) as error:
            raise ImproperlyConfigured(
                f"task_routes: cannot import the router {written!r}: {error}"
            ) from None
        return _router(found)
    if isinstance(written, Mapping):
        return by_names(written.items())
    if callable(written):
        return written  # type: ignore[no-any-return]  # its signature is Celery's
    if hasattr(written, "route_for_task"):
        return written.route_for_task  # type: ignore[no-any-return]  # likewise
    try:
        return by_names([(written[0], written[1])])
    except (TypeError, IndexError, KeyError):
        raise ImproperlyConfigured(
            "task_routes: a route must be a dictionary, a function or a (task name, options) "
            f"pair, not {written!r}"
        ) from None


def by_names(routes: Iterable[tuple[Any, Any]]) -> Router:
    """Return the function that finds the first route whose name or pattern fits a task."""
    exact: dict[str, Any] = {}
    patterns: list[tuple[re.Pattern[str], Any]] = []
    for pattern, target in routes:
        if isinstance(pattern, re.Pattern):
            patterns.append((pattern, target))
        elif any(sign in pattern for sign in "*?["):
            patterns.append((re.compile(fnmatch.translate(pattern)), target))
        else:
            exact[pattern] = target

    def route(name: str, *_: object, **__: object) -> Any:
        if name in exact:
            return exact[name]
        return next((target for pattern, target in patterns if pattern.match(name)), None)

    return route
