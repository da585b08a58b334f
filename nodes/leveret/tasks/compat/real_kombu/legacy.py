"""Keeps programs working that got `leveret.tasks.kombu` under kombu's name, up to release 1.2.0."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from functools import partialmethod, wraps
from typing import Any, Final

import kombu
from kombu.transport import pyamqp

from leveret.client import blocking
from leveret.tasks.endpoint.given_connections import urls_of
from leveret.tasks.kombu import Connection

DURABLE_OPTION: Final = "durable_by_default"
"""The transport option with which a named queue or exchange stays, unless the call says not to."""


def extend_kombu() -> None:
    """Add what only our subset has to kombu's classes."""
    _accept_exchanges()
    _add_client_methods()
    channel = pyamqp.Channel
    channel.queue_declare = _durable_by_default(channel.queue_declare)
    channel.exchange_declare = _durable_by_default(channel.exchange_declare, type="direct")
    channel.declare = lambda self, entity: entity(self).declare()
    message = pyamqp.amqp.Message  # what `basic_get` returns
    message.decode = lambda self: pyamqp.Message(self, self.channel).decode()
    message.payload = property(message.decode)
    message.ack = lambda self: self.channel.basic_ack(self.delivery_tag)
    message.reject = lambda self, requeue=False: self.channel.basic_reject(
        self.delivery_tag, requeue
    )
    message.requeue = partialmethod(message.reject, requeue=True)


def _accept_exchanges() -> None:
    """Let a producer take an exchange's name, and `connection.Producer` take the exchange first."""
    create = kombu.Connection.Producer
    revive = kombu.Producer.revive

    @wraps(create)
    def create_with_exchange(self: Any, *args: Any, **options: Any) -> Any:
        if args and isinstance(args[0], str | kombu.Exchange):
            args = (None, *args)
        return create(self, *args, **options)

    @wraps(revive)
    def revive_with_exchange(self: Any, channel: Any) -> None:
        if isinstance(self.exchange, str):
            self.exchange = kombu.Exchange(self.exchange, no_declare=True)
        revive(self, channel)

    kombu.Connection.Producer = create_with_exchange
    kombu.Producer.revive = revive_with_exchange


def _add_client_methods() -> None:
    """Give connections the methods of our client's channel, which connects on first use."""
    release = kombu.Connection.release

    def forward(self: Any, method: str, /, *args: Any, **options: Any) -> Any:
        if "_leveret_client" not in vars(self):
            if not (urls := urls_of(self)):
                raise AttributeError(f"only an AMQP connection has the method {method!r}")
            self._leveret_client = Connection(urls)
        return getattr(self._leveret_client, method)(*args, **options)

    @wraps(release)
    def release_both(self: Any) -> None:
        close_client(self)
        release(self)

    for name, _ in inspect.getmembers(blocking.Channel, inspect.isfunction):
        if not name.startswith("_") and not hasattr(kombu.Connection, name):
            setattr(kombu.Connection, name, partialmethod(forward, name))
    kombu.Connection.release = kombu.Connection.close = release_both


def close_client(connection: Any) -> None:
    """Close our client, if the program has used its methods on this kombu connection."""
    if (client := vars(connection).pop("_leveret_client", None)) is not None:
        client.release()


def _durable_by_default(declare: Callable[..., Any], **defaults: object) -> Callable[..., Any]:
    names = list(inspect.signature(declare).parameters)[1:]

    @wraps(declare)
    def declare_durable(channel: Any, *args: Any, **options: Any) -> Any:
        given = defaults | dict(zip(names, args, strict=False), **options)
        durable = {"durable": True, "auto_delete": False} | given
        client = getattr(channel.connection, "client", None)
        if (
            durable != given
            and given.get(names[0])
            and not (given.get("passive") or given.get("exclusive"))
            and getattr(client, "transport_options", {}).get(DURABLE_OPTION)
        ):
            # It may exist with kombu's defaults, and a refusal would close the program's channel.
            with channel.connection.channel() as trial, suppress(pyamqp.amqp.PreconditionFailed):
                declare(trial, **(durable | {"nowait": False}))
                given = durable
        return declare(channel, **given)

    return declare_durable
