"""Periodic tasks that can be added and removed at run time.

Each entry is a message in a queue. The active scheduler holds all these messages unacknowledged,
and receives changes at once. If it stops, the broker delivers them to the next scheduler. So
entries are as durable as any message, and need no separate store.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from leveret.amqp.system_queues import system_mark
from leveret.client import Message, Properties
from leveret.client.type_tags import TYPES_HEADER
from leveret.task_protocol import clock
from leveret.task_protocol.ids import new_id
from leveret.task_protocol.names import SCHEDULE_QUEUE_PREFIX
from leveret.tasks.config.timezones import app_timezone
from leveret.tasks.control import accepted
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.protocol.batch import OutgoingBatch, OutgoingMessage
from leveret.tasks.protocol.routing import Queue
from leveret.tasks.protocol.serialization import decode, encode, type_headers
from leveret.tasks.results.handles import AsyncResult
from leveret.tasks.schedules import as_schedule, to_wire
from leveret.tasks.sending.checks import check_call
from leveret.tasks.sending.message_builder import build_message
from leveret.tasks.sending.signature import Signature

if TYPE_CHECKING:
    from leveret.tasks import App

QUERY_TTL_MS: Final = 10_000
"""The message TTL of a schedule query, which expires if no scheduler reads it in time."""
ANSWER_TIMEOUT_S: Final = 30.0
"""How long `get` waits for a scheduler by default. The query has long expired by then."""


def schedule_queue(app: App) -> Queue:
    """Return the queue that stores an app's dynamic schedule entries."""
    return Queue(
        f"{SCHEDULE_QUEUE_PREFIX}{app.main or 'default'}", queue_arguments=system_mark("schedule")
    )


def schedule_batch(
    app: App, payload: Mapping[str, Any], *, expiration: str | None = None
) -> OutgoingBatch:
    """Return a message for the schedulers, as JSON, and signed if the app signs its tasks."""
    serializer = "auth" if app.conf.task_serializer == "auth" else "json"
    encoded = encode(payload, serializer)
    content_type, encoding, body = encoded
    properties = Properties(
        content_type=content_type,
        content_encoding=encoding,
        headers={**type_headers(payload, encoded)} or None,
        delivery_mode=2,
        expiration=expiration,
    )
    queue = schedule_queue(app)
    return OutgoingBatch([OutgoingMessage("", queue.name, properties, body, queue)])


def decode_schedule_message(app: App, message: Message) -> Any:
    """Decode a message from the schedulers' queue.

    Raises:
        ContentDisallowed, InvalidTaskError: the message isn't allowed, or is malformed.
    """
    types = message.headers.get(TYPES_HEADER)
    return decode(message.properties.content_type, message.body, accepted(app.conf), types)


class _SchedulerAnswer(AsyncResult[list[dict[str, Any]]]):
    def get(self, timeout: float | None = None, *args: Any, **options: Any) -> list[dict[str, Any]]:
        return super().get(ANSWER_TIMEOUT_S if timeout is None else timeout, *args, **options)

    def _describe_timeout(self, timeout: float | None) -> str:
        return (
            f"no scheduler answered within {timeout:g} s. Start one with `leveret beat`, or with "
            "`leveret worker -B`"
        )


class DynamicSchedule:
    """The periodic tasks of an app, as `app.timetable`.

    An entry overrides the `beat_schedule` entry of the same name. A change takes effect once the
    broker has confirmed it. The methods block, so under trio or asyncio, call them in a thread.

    Examples:
        >>> def feed_more(app: App) -> None:
        ...     app.timetable.set("feed", 30.0, app.signature("farm.feed", ("hares",)))
        ...     for entry in app.timetable.ask().get(timeout=5):
        ...         print(entry["name"], entry["next"])
        ...     app.timetable.remove("feed")
    """

    def __init__(self, app: App) -> None:
        self._app = app

    def set(self, name: str, schedule: Any, sig: Signature) -> None:
        """Add a periodic task, or replace the entry with the same name.

        Raises:
            ImproperlyConfigured: the schedule is invalid, never due, or a custom class.
            TypeError, ValueError: the task's arguments or options are invalid.
            OperationalError: the broker didn't confirm the change.
        """
        parsed_schedule = as_schedule(schedule, app_timezone(self._app.conf))
        # These calls only check the schedule and the signature.
        parsed_schedule.next_after(clock.now())
        build_message(self._app, sig.clone(task_id=new_id()), ())
        check_call(self._app, sig)
        try:
            options = json.loads(json.dumps(sig.options))
        except TypeError as error:
            raise ImproperlyConfigured(
                f"the schedule entry cannot be written as JSON: {error}"
            ) from None
        entry = {
            "task": sig.task,
            "schedule": to_wire(parsed_schedule),
            "args": list(sig.args),
            "kwargs": sig.kwargs,
            "options": options,
        }
        self._publish({"name": name, "entry": entry, "at": clock.now().timestamp()})

    def remove(self, name: str) -> None:
        """Remove a periodic task, even if it is defined in `beat_schedule`."""
        self._publish({"name": name, "entry": None, "at": clock.now().timestamp()})

    def ask(self) -> AsyncResult[list[dict[str, Any]]]:
        """Ask the active scheduler for its entries: name, task, schedule and next due time.

        `get` raises TimeoutError if no scheduler is running, by default after 30 seconds.
        """
        id_ = new_id()
        self._publish(
            {"ask": id_, "reply_to": self._app._results.reply_to()}, expiration=str(QUERY_TTL_MS)
        )
        return _SchedulerAnswer(id_, app=self._app)

    def _publish(self, payload: Mapping[str, Any], *, expiration: str | None = None) -> None:
        self._app._sender.send(schedule_batch(self._app, payload, expiration=expiration))
