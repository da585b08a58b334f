"""Keys: of the tasks with the same one a broker lets one wait or run at a time.

The key is a queue, whose arguments name the task that has it: the broker makes it once, and refuses
who comes later. A mark in it says that the task has left, for as long as the key may be kept, and
whose it is. Without a mark it is of a caller that is just calling, or died: it is taken over soon.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Any, Final

from leveret.client import NotFound, PreconditionFailed, Properties, Queue
from leveret.tasks.content import plain
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.parameters import signature_of

from .batch import Batch, Outgoing
from .steps import SLEEP, Step, Steps

_OWNER: Final = "x-dead-letter-routing-key"
"""The argument of a key's queue that says which task has the key."""
HEADER: Final = "x-unique"
"""Names the queue that is the key of a task."""
FOR_HEADER: Final = "x-unique-for"
"""How long the key may be kept, in milliseconds."""
PREFIX: Final = "celery.unique."
FOR_MAX_S: Final = 7 * 86_400.0
IDLE_MS: Final = 45 * 86_400_000
"""A key that nobody looks at is gone by then; RabbitMQ counts no further than 49 days."""
CALLING_S: Final = 5.0
"""How long a key without a mark is left to its caller. One whose broker takes longer may lose it:
then both tasks run, one after the other. Others' calls wait as long behind one that died.
"""
LOOK_S: Final = 0.05
"""How often who comes later looks for the mark."""


def take(key: str, id_: str, idle_ms: int = IDLE_MS) -> Steps:
    """Have a task have its key; return the id of the one that has it already.

    idle_ms: how long the broker keeps a key that nobody asks for.
    """
    waited_s, stale = 0.0, None
    while True:
        if (yield from declared(key, id_, idle_ms)):
            return None
        try:
            mark = yield "get", {"queue": key}
        except NotFound:
            continue
        if mark is None:  # or somebody else looks at it
            if waited_s >= CALLING_S:
                waited_s = 0.0
                with suppress(PreconditionFailed):  # the mark has come
                    yield "delete_queue", {"queue": key, "if_empty": True}
                continue
            yield SLEEP, {"seconds": LOOK_S}
            waited_s += LOOK_S
            continue
        marked_for = str(mark.properties.correlation_id)
        if marked_for == stale:
            # Of a task that was so quick that another one had its key before the mark came.
            yield mark.ack, {}
            continue
        yield mark.nack, {}
        with suppress(NotFound):
            if (yield from declared(key, marked_for, idle_ms, only_ask=True)):
                return marked_for
            stale = marked_for  # unless the key has changed hands just now


def free(key: str, id_: str, idle_ms: int = IDLE_MS) -> Steps:
    """Have a task have its key no longer, if it has it."""
    if (yield from declared(key, id_, idle_ms)):
        yield "delete_queue", {"queue": key}
    return None


def declared(
    key: str, id_: str, idle_ms: int, *, only_ask: bool = False
) -> Generator[Step, Any, Queue | None]:
    """Give a key to a task if nobody has it. Return its queue, or None if another task has it.

    only_ask: raise NotFound if nobody has it. Brokers without `x-compare` always return the queue.
    """
    # Of the arguments that brokers compare this one takes any text. What the exchange would get,
    # the marks whose time is over, is for nobody: there is none of that name.
    arguments = {
        "x-queue-type": "classic",
        "x-expires": idle_ms,
        "x-dead-letter-exchange": PREFIX,
        _OWNER: _short(id_),
        **({"x-compare": True} if only_ask else {}),
    }
    options = {"name": key, "passive": only_ask, "arguments": arguments}
    try:
        made: Queue = yield "declare_queue", options
    except PreconditionFailed as error:
        if error.differs and error.differs[0] != _OWNER:
            raise
        return None
    made.forget()
    return made


def _short(id_: str) -> str:
    """What stands for an id where it must be short: a refusal has 255 octets in all."""
    return sha256(id_.encode()).hexdigest()[:12]


def marked(key: str, id_: str, for_ms: int) -> Batch:
    """Return the message that says of a key that its task waits or runs, from now on."""
    batch = Batch()
    properties = Properties(delivery_mode=2, expiration=str(for_ms), correlation_id=id_)
    batch.messages.append(Outgoing("", key, properties, b""))
    return batch


# Which key


def check_key(option: str, chosen: object, function: Callable[..., Any], name: str) -> None:
    """Raise ImproperlyConfigured if an option cannot say what makes the key of a task's calls."""
    if chosen is None or isinstance(chosen, bool) or callable(chosen):
        return
    known = list(signature_of(function).parameters)
    fields = [chosen] if isinstance(chosen, str) else chosen
    if not isinstance(fields, list | tuple) or not set(fields) <= set(known):
        raise ImproperlyConfigured(
            f"the task {name} cannot use {option}={chosen!r}. Use True, a function, or a list of "
            f"the task's arguments ({', '.join(known)})"
        )


def value_of(
    chosen: Any, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> object:
    """Return what calls have in common that have the same key.

    chosen: True for all arguments, the names of some, or a function of them.
    """
    if not chosen:
        return None
    if callable(chosen):
        return chosen(*args, **kwargs)
    bound = signature_of(function).bind(*args, **kwargs)
    bound.apply_defaults()
    if chosen is True:
        return dict(bound.arguments)
    if isinstance(chosen, str):
        return bound.arguments[chosen]
    return [bound.arguments[field] for field in chosen]


def named(prefix: str, task: str, value: object) -> str:
    """Return the name of a key's queue: with that of the task, for who looks at queues."""
    try:
        text = json.dumps([task, value], sort_keys=True, default=_same)
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(
            f"cannot build a key from the arguments of the task {task} ({error}). With `unique` "
            "or `limit_by`, use only arguments that have plain values, such as strings and "
            "numbers"
        ) from None
    return f"{prefix}{task[:150]}.{sha256(text.encode()).hexdigest()[:32]}"


def _same(value: object) -> object:
    """What stands in a key for a value that JSON lacks: the same in each process."""
    if isinstance(value, set | frozenset):
        return sorted(json.dumps(one, sort_keys=True, default=_same) for one in value)
    return plain(value)
