"""What was declared, declared again on a new transport, by a channel of our own.

It is done before any other channel begins. What fails is forgotten, with a warning in the log; it
then fails where the program uses it.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Final

from leveret.amqp import spec
from leveret.client.errors import ConnectionLost, NotFound, ResourceLocked

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.amqp import Method

    from .asked import Call
    from .channel import ChannelCore
    from .consumer import ConsumerCore
    from .wire import Wire

log = logging.getLogger("leveret.client")

_ANSWERS: Final = (
    spec.ExchangeDeclareOk,
    spec.QueueDeclareOk,
    spec.QueueBindOk,
    spec.ExchangeBindOk,
)


class Restoring:
    """Declares on `channel`, which has begun; `restored` is called when all is there again."""

    def __init__(self, wire: Wire, channel: ChannelCore, restored: Callable[[], None]) -> None:
        self.channel = channel
        self._wire = wire
        self._topology = channel.topology
        self._restored = restored

    def begin(self) -> None:
        """Declare everything that the topology has."""
        # What a binding joins may go behind its declaration, as an exchange that deletes itself
        # does with the last queue of a lost node. So there is a second time.
        self._declare(lambda: self._declare(None))

    def _declare(self, again: Callable[[], None] | None) -> None:
        def bind() -> None:
            bindings = [("", method) for method in self._topology.bindings()]
            self._ask_all(bindings, self._restored, again)

        self._ask_all(list(self._topology.entities()), bind)

    def _ask_all(
        self,
        entities: list[tuple[str, Method]],
        then: Callable[[], None],
        if_missing: Callable[[], None] | None = None,
    ) -> None:
        """Ask for all of `entities` at once, and do `then` when all are answered.

        if_missing: done instead, if something was not found; else that is forgotten.
        """
        if not entities:
            then()
            return
        left = len(entities)

        def answered(call: Call, *, name: str) -> None:
            nonlocal left, then
            left -= 1
            if isinstance(call.error, ResourceLocked):
                # Our former self still holds it, until the broker has noticed that it is gone.
                text = (
                    f"{call.error}\nThe broker has not noticed yet that the old connection is lost."
                )
                self._wire.failure = ConnectionLost(text)
            elif isinstance(call.error, NotFound) and if_missing is not None:
                then = if_missing
            elif call.error is not None:
                told = {"what": repr(call.method), "why": call.error}
                log.warning(
                    "the client has reconnected, but could not redeclare %(what)s: %(why)s",
                    told,
                    extra=told,
                )
                self._topology.forget(call.method)
            elif name:
                self._note_name(name, call)
            if not left and self._wire.failure is None:
                then()

        for name, method in entities:
            call = self.channel.ask(method, _ANSWERS)
            call.done = partial(answered, name=name)

    def _note_name(self, name: str, call: Call) -> None:
        """Note what the broker calls a queue that it named."""
        answer = call.result()
        if isinstance(answer, spec.QueueDeclareOk):
            self._topology.renamed(name, answer.queue)

    def revive(self, channel: ChannelCore, consumer: ConsumerCore) -> None:
        """Find out whether the queue of a cancelled consumer still is, and consume again.

        A queue that lives on one node goes with it; if it was declared here it is declared again.
        One that is replicated was deleted by somebody, who meant it.
        """
        if self.channel.error is not None:
            channel.consumers.lose(consumer)
            return
        life = channel.settlements.life
        look = spec.QueueDeclare(queue=self._topology.resolve(consumer.queue), passive=True)

        def looked(call: Call) -> None:
            if call.error is None:
                channel.consumers.resume(consumer, life)
                return
            known = self._topology.known(consumer.queue)
            if known is None or (known.durable and not (known.exclusive or known.auto_delete)):
                channel.consumers.lose(consumer, f"\n{call.error}")
                return
            asked = [
                self.channel.ask(method, _ANSWERS)
                for method in self._topology.queue_with_bindings(consumer.queue)
            ]
            asked[0].done = declared
            asked[-1].notify = lambda _: channel.consumers.resume(consumer, life)

        def declared(call: Call) -> None:
            if call.error is None:
                self._note_name(consumer.queue, call)
            else:
                channel.consumers.lose(consumer, f"\n{call.error}")

        self.channel.ask(look, spec.QueueDeclareOk).done = looked
