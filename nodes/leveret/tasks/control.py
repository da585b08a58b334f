"""Asking workers, and telling them what to do: `app.control`, as Celery's.

Workers of Celery answer, too. What is asked goes to all at once, and who does not answer in time is
not there.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, cast
from uuid import uuid4

from leveret.client import NotFound, Properties

from . import content, states
from .endpoint.keys import HEADER, free
from .exceptions import ImproperlyConfigured, TaskRevokedError
from .running import told
from .signature import listed

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.tasks import App

    from .configuration import Configuration
    from .signature import Caller

    Names = str | Sequence[str] | None

REQUESTS: Final = "celery.pidbox"
REPLIES: Final = "reply.celery.pidbox"
WITHIN_S: Final = 1.0
"""How long workers may take to answer."""
REVOKED: Final = "celery.revoked"
"""The stream in which revoked tasks stand for workers that start later."""
REVOKED_ARGUMENTS: Final = {"x-queue-type": "stream", "x-max-age": "1D"}
"""A task that is older than a day runs, though it was revoked."""


STAMPS: Final = "stamps"
"""The header of what stands there for stamps, as JSON."""


def stamps_of(written: Any) -> dict[str, Any]:
    """Return stamps that stand as a dictionary, or as `name=value` one by one.

    Raises:
        ImproperlyConfigured: they stand otherwise.

    Examples:
        >>> stamps_of(["customer=hare", "customer=fox"])
        {'customer': ['hare', 'fox']}
    """
    if isinstance(written, Mapping):
        return dict(written)
    found: dict[str, Any] = {}
    for one in [written] if isinstance(written, str) else written or ():
        name, equals, value = str(one).partition("=")
        if not name or not equals:
            raise ImproperlyConfigured(f"a stamp must be written as NAME=VALUE, not {one!r}")
        found.setdefault(name.strip(), []).append(value.strip())
    if not found:
        raise ImproperlyConfigured(
            "give at least one stamp in the form NAME=VALUE, such as customer=17"
        )
    return found


def requests_of(conf: Configuration) -> str:
    """Return the exchange of requests to an app's workers."""
    return f"{conf.control_exchange}.pidbox"


def accepted(conf: Configuration) -> frozenset[str]:
    """Return the content types in which requests and answers are read."""
    found = content.accepted(conf.accept_content)
    # Who signs messages wants no others.
    return found if conf.task_serializer == "auth" else found | {"application/json"}


class Control:
    """Tells the workers of an app what to do.

    Each method takes `destination` (names of workers), `pattern` (a glob), `reply` and `timeout`.
    """

    def __init__(self, app: Caller) -> None:
        self.app = cast("App", app)

    def inspect(
        self,
        destination: Names = None,
        timeout: float = WITHIN_S,
        **options: Any,
    ) -> Inspect:
        """Return what asks workers: `app.control.inspect().active()`."""
        return Inspect(self, destination=destination, timeout=timeout, **options)

    def broadcast(
        self,
        command: str,
        arguments: dict[str, Any] | None = None,
        destination: Names = None,
        *,
        pattern: str | None = None,
        matcher: str | None = None,
        reply: bool = False,
        timeout: float = WITHIN_S,
        limit: int | None = None,
        **_: object,
    ) -> list[dict[str, Any]]:
        """Have workers do something; return the answers, one a worker, if `reply`.

        limit: do not wait for more answers.
        """
        names = [destination] if isinstance(destination, str) else destination
        request = {
            "method": command,
            "arguments": arguments or {},
            "destination": names,
            "pattern": pattern,
            "matcher": matcher,
        }
        most = limit or (len(names) if names else None)
        return list(self._ask(request, reply=reply, timeout=timeout, limit=most))

    def _ask(
        self, request: dict[str, Any], *, reply: bool, timeout: float, limit: int | None
    ) -> Iterator[dict[str, Any]]:
        with self.app.link.channel() as channel:
            conf = self.app.conf
            requests = requests_of(conf)
            channel.declare_exchange(requests, "fanout", durable=False)
            headers: dict[str, Any] = {"clock": 1, "expires": time.time() + timeout}
            if not reply:
                written = content.encode(request, conf.task_serializer)
                channel.publish(written.body, exchange=requests, properties=written.headed(headers))
                return
            ticket = str(uuid4())
            replies = f"reply.{requests}"
            channel.declare_exchange(replies, "direct", durable=False)
            queue = channel.declare_queue(
                f"{ticket}.{replies}", durable=False, exclusive=True, auto_delete=True
            )
            channel.bind_queue(queue, replies, ticket)
            to = {"exchange": replies, "routing_key": ticket}
            asked = {**request, "ticket": ticket, "reply_to": to}
            written = content.encode(asked, conf.task_serializer)
            accept = accepted(conf)
            deadline = time.monotonic() + timeout
            with channel.consume(queue, no_ack=True, timeout_s=timeout) as answers:
                channel.publish(written.body, exchange=requests, properties=written.headed(headers))
                for count, answer in enumerate(answers, 1):
                    yield content.decode(answer.properties.content_type, answer.body, accept)
                    if count == limit or time.monotonic() > deadline:
                        break

    # What workers are told

    def revoke(
        self,
        task_id: str | Iterable[str],
        destination: Names = None,
        terminate: bool = False,  # noqa: FBT001, FBT002 - as in Celery
        signal: str = "SIGTERM",
        **options: Any,
    ) -> list[dict[str, Any]]:
        """Have tasks not run, by later workers neither; end those that run, if `terminate`."""
        ids = [task_id] if isinstance(task_id, str) else list(task_id)
        self._remember(ids)
        if self.app.has_results:  # callers hear of it now, and not when the task is due
            why = told(TaskRevokedError("revoked"))
            for id_ in ids:
                self.app.keep_result(id_, why, states.REVOKED)
        said = {"task_id": ids, "terminate": terminate, "signal": signal}
        return self.broadcast("revoke", said, destination=destination, **options)

    def revoke_by_stamped_headers(
        self,
        headers: Mapping[str, Any] | Sequence[str],
        destination: Names = None,
        terminate: bool = False,  # noqa: FBT001, FBT002 - as in Celery
        **options: Any,
    ) -> list[dict[str, Any]]:
        """Have tasks not run that have one of these stamps: `{"customer": ["hare", "fox"]}`.

        Raises:
            ImproperlyConfigured: they are written otherwise.
        """
        stamps = stamps_of(headers)
        self._remember([""], {STAMPS: json.dumps(stamps)})
        said = {"headers": stamps, "terminate": terminate}
        return self.broadcast("revoke_by_stamped_headers", said, destination=destination, **options)

    def _remember(self, ids: Iterable[str], headers: dict[str, Any] | None = None) -> None:
        """Keep revoked tasks for workers that start later."""
        with self.app.link.channel() as channel:
            channel.declare_queue(REVOKED, arguments=REVOKED_ARGUMENTS)
            for id_ in ids:
                channel.publish(id_.encode(), REVOKED, properties=Properties(headers=headers))

    def terminate(
        self, task_id: str | Iterable[str], destination: Names = None, **options: Any
    ) -> list[dict[str, Any]]:
        """Have tasks not run, and end those that do."""
        return self.revoke(task_id, terminate=True, destination=destination, **options)

    def ping(
        self, destination: Any = None, timeout: float = WITHIN_S, **options: Any
    ) -> list[dict[str, Any]]:
        """Ask which workers there are."""
        if isinstance(destination, int | float):  # earlier versions took the timeout first
            destination, timeout = None, destination
        options |= {"destination": destination, "timeout": timeout}
        return self.broadcast("ping", reply=True, **options)

    def rate_limit(
        self,
        task_name: str,
        rate_limit: str | float | None,
        destination: Names = None,
        **options: Any,
    ) -> list[dict[str, Any]]:
        """Limit how many of a task a worker runs in a time: `10/m`."""
        said = {"task_name": task_name, "rate_limit": rate_limit}
        return self.broadcast("rate_limit", said, destination=destination, **options)

    def time_limit(
        self,
        task_name: str,
        soft: float | None = None,
        hard: float | None = None,
        destination: Names = None,
        **options: Any,
    ) -> list[dict[str, Any]]:
        """Limit how long a task may run, in seconds."""
        said = {"task_name": task_name, "soft": soft, "hard": hard}
        return self.broadcast("time_limit", said, destination=destination, **options)

    def add_consumer(
        self,
        queue: str,
        exchange: str | None = None,
        exchange_type: str = "direct",
        routing_key: str | None = None,
        **options: Any,
    ) -> list[dict[str, Any]]:
        """Have workers consume one more queue."""
        said = {
            "queue": queue,
            "exchange": exchange,
            "exchange_type": exchange_type,
            "routing_key": routing_key,
        }
        return self.broadcast("add_consumer", said, **options)

    def cancel_consumer(
        self, queue: str, destination: Names = None, **options: Any
    ) -> list[dict[str, Any]]:
        """Have workers consume a queue no longer."""
        return self.broadcast(
            "cancel_consumer", {"queue": queue}, destination=destination, **options
        )

    def pool_grow(
        self, n: int = 1, destination: Names = None, **options: Any
    ) -> list[dict[str, Any]]:
        """Have workers run more tasks at a time."""
        return self.broadcast("pool_grow", {"n": n}, destination=destination, **options)

    def pool_shrink(
        self, n: int = 1, destination: Names = None, **options: Any
    ) -> list[dict[str, Any]]:
        """Have workers run fewer tasks at a time."""
        return self.broadcast("pool_shrink", {"n": n}, destination=destination, **options)

    def autoscale(
        self,
        max: int,  # noqa: A002 - Celery's names
        min: int = 1,  # noqa: A002
        destination: Names = None,
        **options: Any,
    ) -> list[dict[str, Any]]:
        """Have workers run as many tasks at a time as are needed, within bounds."""
        return self.broadcast(
            "autoscale", {"max": max, "min": min}, destination=destination, **options
        )

    def heartbeat(self, destination: Names = None, **options: Any) -> list[dict[str, Any]]:
        """Have workers tell monitors that they live."""
        return self.broadcast("heartbeat", destination=destination, **options)

    def enable_events(self, destination: Names = None, **options: Any) -> list[dict[str, Any]]:
        """Have workers tell monitors of each task."""
        return self.broadcast("enable_events", destination=destination, **options)

    def disable_events(self, destination: Names = None, **options: Any) -> list[dict[str, Any]]:
        """Have workers tell monitors nothing."""
        return self.broadcast("disable_events", destination=destination, **options)

    def shutdown(self, destination: Names = None, **options: Any) -> list[dict[str, Any]]:
        """Have workers stop, when their running tasks have ended."""
        return self.broadcast("shutdown", destination=destination, **options)

    def purge(self, connection: object = None) -> int:
        """Drop all tasks that wait in the app's queues; return how many there were."""
        count, keys = 0, dict[str, str]()
        has_keys = any(task.unique for task in self.app.tasks.values())
        with self.app.link.channel() as channel:
            for queue in self.app.routes.queues.values():
                if queue.alias:  # each worker has its own, which goes with it
                    continue
                try:
                    left = channel.declare_queue(queue.name, passive=True).message_count
                except NotFound:  # no worker has consumed it, and nobody has called for it yet
                    continue
                if has_keys and left:
                    with channel.consume(queue.name, timeout_s=WITHIN_S) as messages:
                        for message in messages:
                            message.ack()
                            if HEADER in message.headers:
                                keys[str(message.headers[HEADER])] = str(message.headers.get("id"))
                            count, left = count + 1, left - 1
                            if not left:
                                break
                count += channel.purge_queue(queue.name)
        for key, id_ in keys.items():
            self.app.link.follow(free(key, id_))
        return count

    discard_all = purge


def flatten_reply(reply: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the answers of workers as one dictionary, by the workers' names."""
    return {name: value for one in reply for name, value in one.items()}


class Inspect:
    """Asks workers; each method returns the answers by worker, None if there are none."""

    def __init__(self, control: Control, **options: Any) -> None:
        self._control = control
        self._options = options

    def ask(self, command: str, **arguments: Any) -> dict[str, Any] | None:
        """Ask by the name of a command, which may be one that only the workers know."""
        answers = self._control.broadcast(command, arguments, reply=True, **self._options)
        return flatten_reply(answers) or None

    def ping(self, destination: Names = None) -> dict[str, Any] | None:
        """Which workers there are."""
        only = {} if destination is None else {"destination": destination}
        return Inspect(self._control, **{**self._options, **only}).ask("ping")

    def active(self, safe: object = None) -> dict[str, Any] | None:
        """The tasks that run."""
        return self.ask("active")

    def reserved(self, safe: object = None) -> dict[str, Any] | None:
        """The tasks that wait for a place in a worker."""
        return self.ask("reserved")

    def scheduled(self, safe: object = None) -> dict[str, Any] | None:
        """The tasks that wait for their time in a worker."""
        return self.ask("scheduled")

    def revoked(self) -> dict[str, Any] | None:
        """The tasks that are revoked."""
        return self.ask("revoked")

    def registered(self, *taskinfoitems: str) -> dict[str, Any] | None:
        """The tasks that workers know, with attributes."""
        return self.ask("registered", taskinfoitems=taskinfoitems)

    registered_tasks = registered

    def active_queues(self) -> dict[str, Any] | None:
        """The queues that workers consume."""
        return self.ask("active_queues")

    def stats(self) -> dict[str, Any] | None:
        """What workers have done, and what they use."""
        return self.ask("stats")

    def conf(self, with_defaults: bool = False) -> dict[str, Any] | None:  # noqa: FBT001, FBT002
        """The configurations of workers."""
        return self.ask("conf", with_defaults=with_defaults)

    def clock(self) -> dict[str, Any] | None:
        """The logical clocks of workers."""
        return self.ask("clock")

    def report(self) -> dict[str, Any] | None:
        """The versions and configurations of workers."""
        return self.ask("report")

    def query_task(self, *ids: str | Sequence[str]) -> dict[str, Any] | None:
        """Where tasks are."""
        return self.ask("query_task", ids=[one for some in ids for one in listed(some)])
