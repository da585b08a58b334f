"""The rules for sending a batch: what is declared first, and what happens if a queue is deleted.

There is no I/O here, so the links for threads and for trio follow the same rules.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from leveret.client import ClientError, PreconditionFailed, PublishRefused, TimedOut, Unroutable
from leveret.tasks.exceptions import OperationalError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from leveret.client import Queue as DeclaredQueue
    from leveret.tasks.routing import Exchange, Queue

    from .batch import Batch, Outgoing
    from .postbox import Postbox
    from .steps import StepsTo

ATTEMPTS: Final = 2
"""If a queue has been deleted, it is declared again, once."""


class QueueDisappears(PublishRefused):
    """The queue was missing again right after it had been declared."""


@dataclass(slots=True)
class Attempt:
    """Messages that a link must publish. It sets `errors`: one for each message, or None."""

    messages: list[Outgoing]
    errors: list[BaseException | None] = field(default_factory=list)


class Sender:
    """Remembers which queues and exchanges one connection has declared."""

    def __init__(self) -> None:
        self._declared: set[tuple[str, str]] = set()

    def forget(self, queue: Queue) -> None:
        """Have a queue declared again before its next use."""
        self._declared.discard(("queue", queue.name))

    def is_ready(self, batch: Batch) -> bool:
        """Whether a batch can be published without declaring anything."""
        if batch.queues:
            return False
        for outgoing in batch.messages:
            if outgoing.queue is not None and _target(outgoing.queue) not in self._declared:
                return False
        return True

    def declarations(self, batch: Batch) -> Iterator[Callable[[], StepsTo[object]]]:
        """Yield what a batch needs. Each counts as declared once the caller asks for the next."""
        for queue in batch.queues:
            yield partial(_declare_once, queue)
        batch.queues.clear()
        for outgoing in batch.messages:
            wanted = outgoing.queue
            if wanted is None or (target := _target(wanted)) in self._declared:
                continue
            if target[0] == "queue":
                yield from self.queue_declarations(wanted)
            else:
                assert wanted.exchange is not None
                yield partial(exchange_steps, wanted.exchange)
                self._declared.add(target)

    def queue_declarations(self, queue: Queue) -> Iterator[Callable[[], StepsTo[object]]]:
        """Yield the declaration of one queue, unless this connection has already made it."""
        if ("queue", queue.name) not in self._declared:
            yield partial(queue_steps, queue)
            self._declared.add(("queue", queue.name))

    def attempts(self, batch: Batch) -> Iterator[Attempt]:
        """Yield attempts until the broker has all messages. Before each, do the `declarations`.

        Raises:
            PublishRefused: the broker doesn't take the messages that remain in the batch, for now.
            ClientError: it doesn't take them at all.
        """
        refused: list[Outgoing] = []
        refusal: PublishRefused | None = None
        for _ in range(ATTEMPTS):
            attempt = Attempt(batch.messages)
            yield attempt
            returned: list[Outgoing] = []
            for outgoing, error in zip(attempt.messages, attempt.errors, strict=True):
                if error is None:
                    continue
                if isinstance(error, Unroutable) and outgoing.queue is not None:
                    self.forget(outgoing.queue)
                    returned.append(outgoing)
                elif isinstance(error, PublishRefused):
                    refusal = refusal or error
                    refused.append(outgoing)
                else:
                    raise error
            batch.messages = returned
            if not returned:
                break
        else:
            refusal = QueueDisappears(
                f"the queue {batch.messages[0].routing_key!r} keeps disappearing. Check whether "
                "another program deletes it, or whether it expires too soon"
            )
        if refusal is not None:
            batch.messages = refused + batch.messages
            raise refusal


def is_mandatory(outgoing: Outgoing) -> bool:
    """Whether the broker must return the message if its queue is missing."""
    return outgoing.queue is not None and not outgoing.exchange


def not_taken(error: ClientError | TimeoutError, timeout_s: float) -> OperationalError:
    """Return the error for a caller whose task the broker did not accept."""
    if isinstance(error, QueueDisappears):
        return OperationalError(f"could not send the task, because {error}")
    reason = str(error)
    if isinstance(error, TimeoutError | TimedOut):
        reason = f"no answer within {timeout_s:g} s (task_publish_timeout)"
    return OperationalError(f"the broker did not accept the task: {reason}")


def queue_steps(queue: Queue) -> StepsTo[DeclaredQueue]:
    """Declare a queue with its exchanges and bindings, as Celery does."""
    options = {
        "name": queue.name,
        "durable": queue.durable,
        "exclusive": queue.exclusive,
        "auto_delete": queue.auto_delete,
        "arguments": queue.arguments,
    }
    declared: DeclaredQueue = yield "declare_queue", options
    for one in queue.all_bindings:
        if not one.exchange.no_declare:
            yield from exchange_steps(one.exchange)
        binding = {
            "queue": queue.name,
            "exchange": one.exchange.name,
            "routing_key": one.routing_key,
            "arguments": one.arguments,
        }
        yield "bind_queue", binding
    return declared


def exchange_steps(exchange: Exchange) -> StepsTo[None]:
    """Declare an exchange."""
    options = {
        "name": exchange.name,
        "type": exchange.type,
        "durable": exchange.durable,
        "auto_delete": exchange.auto_delete,
        "arguments": exchange.arguments,
    }
    yield "declare_exchange", options


def postbox_steps(postbox: Postbox) -> StepsTo[None]:
    """Declare the queue from which a process reads its results."""
    try:
        yield from queue_steps(postbox.queue)
    except PreconditionFailed:
        if not postbox.is_stream:
            raise
        # Another app has declared the stream with a different `result_expires`.
        yield "declare_queue", {"name": postbox.queue.name, "passive": True}


def _declare_once(queue: Queue) -> StepsTo[None]:
    """Declare a queue that must not be restored after a reconnect: others delete it."""
    (yield from queue_steps(queue)).forget()


def _target(queue: Queue) -> tuple[str, str]:
    """Return what a sender declares. For a broadcast, the workers declare their own queues."""
    if queue.alias and queue.exchange is not None:
        return "exchange", queue.exchange.name
    return "queue", queue.name
