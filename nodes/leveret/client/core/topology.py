"""Records a connection's declarations, so that they can be repeated after a reconnect.

Exchanges and queues are redeclared first, then bindings. An entry is removed when the same
connection deletes it. A server-named queue gets a new name each time, and `current_queue_name` maps
its original name to the current one.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Final, TypeAlias

from leveret.amqp import Method, spec

DECLARATION_REPLIES: Final = (
    spec.ExchangeDeclareOk,
    spec.QueueDeclareOk,
    spec.QueueBindOk,
    spec.ExchangeBindOk,
)
_BindingKey: TypeAlias = "tuple[str, ...]"


class Topology:
    """The declared exchanges, queues and bindings of one connection, in order."""

    def __init__(self) -> None:
        self._exchanges: dict[str, spec.ExchangeDeclare] = {}
        self._queues: dict[str, spec.QueueDeclare] = {}
        self._bindings: dict[_BindingKey, spec.QueueBind | spec.ExchangeBind] = {}
        self._current_names: dict[str, str] = {}

    def __len__(self) -> int:
        return len(self._exchanges) + len(self._queues) + len(self._bindings)

    def current_queue_name(self, queue: str) -> str:
        """Return the current name of the queue that was first declared as `queue`."""
        return self._current_names.get(queue, queue)

    def queue_declaration(self, queue: str) -> spec.QueueDeclare | None:
        """Return this connection's declaration of `queue`, or None."""
        return self._queues.get(queue)

    def record(self, method: Method, reply: Method) -> None:
        """Update the topology after the broker has answered `method`."""
        match method:
            case spec.ExchangeDeclare(passive=False):
                self._exchanges[method.exchange] = method
            case spec.QueueDeclare(passive=False) if isinstance(reply, spec.QueueDeclareOk):
                self._queues[reply.queue] = method
            case spec.QueueBind() | spec.ExchangeBind():
                self._bindings[_binding_key(method)] = method
            case spec.QueueUnbind() | spec.ExchangeUnbind():
                self._bindings.pop(_binding_key(method), None)
            case spec.QueueDelete():
                self.forget_queue(method.queue)
            case spec.ExchangeDelete():
                self._forget_exchange(method.exchange)
            case _:
                pass

    def forget_queue(self, queue: str) -> None:
        """Forget a queue and its bindings."""
        # The caller may pass either the original or the current name.
        name = next((old for old, new in self._current_names.items() if new == queue), queue)
        self._queues.pop(name, None)
        self._current_names.pop(name, None)
        self._drop_bindings("queue", name)

    def _forget_exchange(self, exchange: str) -> None:
        self._exchanges.pop(exchange, None)
        self._drop_bindings("exchange", exchange)
        for key in [key for key in self._bindings if key[2] == exchange]:
            del self._bindings[key]

    def _drop_bindings(self, kind: str, name: str) -> None:
        for key in [key for key in self._bindings if key[:2] == (kind, name)]:
            del self._bindings[key]

    def forget(self, declaration: Method) -> None:
        """Forget an exchange, queue or binding that couldn't be redeclared."""
        match declaration:
            case spec.ExchangeDeclare():
                self._forget_exchange(declaration.exchange)
            case spec.QueueDeclare():
                for name in [n for n, method in self._queues.items() if method is declaration]:
                    self.forget_queue(name)
            case spec.QueueBind() | spec.ExchangeBind():
                self._bindings.pop(_binding_key(declaration), None)
            case _:
                pass

    def forget_exclusive(self) -> None:
        """Forget the exclusive queues, which belong to the parent process after a fork."""
        for name in [name for name, method in self._queues.items() if method.exclusive]:
            self.forget_queue(name)

    def declarations(self) -> Iterator[tuple[str, Method]]:
        """Yield the exchange and queue declarations, each with its original name."""
        yield from list(self._exchanges.items())
        yield from list(self._queues.items())

    def record_rename(self, queue: str, new_name: str) -> None:
        """Record that the server-named `queue` is now called `new_name`."""
        if queue != new_name:
            self._current_names[queue] = new_name

    def bindings(self) -> Iterator[Method]:
        """Yield the bindings, to be sent after the declarations."""
        yield from list(self._bindings.values())

    def with_current_name(self, method: Method) -> Method:
        """Return `method` with its queue's original name replaced by the current one."""
        if self._current_names:
            queue = getattr(method, "queue", None)
            if queue in self._current_names and not isinstance(method, spec.QueueDeclare):
                method = copy.copy(method)
                method.queue = self._current_names[queue]  # type: ignore[attr-defined]
        return method

    def queue_with_bindings(self, queue: str) -> list[Method]:
        """Return the methods that redeclare one queue and its bindings."""
        declare = self._queues.get(queue)
        if declare is None:
            return []
        binds = [m for k, m in self._bindings.items() if k[:2] == ("queue", queue)]
        return [declare, *binds]


def _binding_key(
    method: spec.QueueBind | spec.ExchangeBind | spec.QueueUnbind | spec.ExchangeUnbind,
) -> _BindingKey:
    """Return a key that identifies the binding that `method` creates or removes."""
    if isinstance(method, spec.QueueBind | spec.QueueUnbind):
        ends = ("queue", method.queue, method.exchange)
    else:
        ends = ("exchange", method.destination, method.source)
    return (*ends, method.routing_key, repr(sorted(method.arguments.items())))
