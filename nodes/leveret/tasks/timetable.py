"""Periodic tasks that are changed while programs run.

A queue holds them, a message for each. The scheduler at work has all of them in its hands, so it
hears of a change at once; when it is gone the broker gives them to the next one. So they are as
safe as any message, and need no store of their own.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

from leveret.client import Message, Properties

from . import clock
from .calls.publishing import built
from .content import Content, decode, encode
from .control import accepted
from .endpoint.batch import Batch, Outgoing
from .exceptions import ImproperlyConfigured
from .ids import new_id
from .result import AsyncResult
from .routing import Queue
from .schedules import as_schedule, to_wire
from .signature import Caller, Signature

ASKED_MS: Final = 10_000
"""How long a question waits for a scheduler."""


def queue_of(app: Caller) -> Queue:
    """Return the queue that holds an app's changed entries."""
    return Queue(f"celery.periodic.{app.main or 'default'}")


def encoded(app: Caller, said: Mapping[str, Any]) -> Content:
    """Return what is said to schedulers as it stands in their queue: JSON, signed if tasks are."""
    return encode(said, "auth" if app.conf.task_serializer == "auth" else "json")


def decoded(app: Caller, message: Message) -> Any:
    """Return what somebody has said to schedulers.

    Raises:
        ContentDisallowed, InvalidTaskError: it is not as it should be.
    """
    return decode(message.properties.content_type, message.body, accepted(app.conf))


class Timetable:
    """The periodic tasks of an app, as `app.timetable`.

    An entry goes before one of `beat_schedule` that has its name. A change holds as soon as the
    broker has it; within a loop of trio or asyncio call these in a thread.

    Examples:
        >>> def feed_more(app: App) -> None:
        ...     app.timetable.set("feed", 30.0, app.signature("farm.feed", ("hares",)))
        ...     for entry in app.timetable.ask().get(timeout=5):
        ...         print(entry["name"], entry["next"])
        ...     app.timetable.remove("feed")
    """

    def __init__(self, app: Caller) -> None:
        self._app = app

    def set(self, name: str, schedule: Any, sig: Signature) -> None:
        """Have a task called by a schedule, from now on; replaces the entry of that name.

        Raises:
            ImproperlyConfigured: it is no schedule, one that is never due, or one of the program's
                own.
            TypeError, ValueError: the task cannot be called so.
            OperationalError: the broker does not take it.
        """
        found = as_schedule(schedule, clock.zone_of(self._app.conf))
        found.next_after(clock.now())
        built(self._app, sig.clone(task_id=new_id()), ())
        entry = {
            "task": sig.task,
            "schedule": to_wire(found),
            "args": sig.args,
            "kwargs": sig.kwargs,
            "options": sig.options,
        }
        self._tell({"name": name, "entry": entry, "at": clock.now().timestamp()})

    def remove(self, name: str) -> None:
        """Have a periodic task called no more, also one of `beat_schedule`."""
        self._tell({"name": name, "entry": None, "at": clock.now().timestamp()})

    def ask(self) -> AsyncResult[list[dict[str, Any]]]:
        """Ask the scheduler at work for its entries: name, task, schedule, and the next time.

        `get(timeout=…)` raises TimeoutError if none is at work.
        """
        id_ = new_id()
        self._tell({"ask": id_, "reply_to": self._app.reply_to()}, expiration=str(ASKED_MS))
        return self._app.AsyncResult(id_)

    def _tell(self, said: Mapping[str, Any], *, expiration: str | None = None) -> None:
        try:
            plain = json.loads(json.dumps(said))
        except TypeError as error:
            raise ImproperlyConfigured(
                f"the schedule entry cannot be written as JSON: {error}"
            ) from None
        kind, encoding, body = encoded(self._app, plain)
        queue = queue_of(self._app)
        properties = Properties(
            content_type=kind,
            content_encoding=encoding,
            delivery_mode=2,
            expiration=expiration,
        )
        batch = Batch()
        batch.messages.append(Outgoing("", queue.name, properties, body, queue))
        self._app._send(batch)
