"""What a worker answers to `inspect` and `control`, in the words of Celery's remote control.

Requests come by a fanout exchange to a queue of the worker's own; answers go to a queue of who
asked. Spec: kombu's pidbox.
"""

from __future__ import annotations

import fnmatch
import json
import logging
import resource
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

import trio

from leveret.client import Properties
from leveret.tasks import content
from leveret.tasks.control import (
    REVOKED,
    REVOKED_ARGUMENTS,
    STAMPS,
    accepted,
    requests_of,
    stamps_of,
)
from leveret.tasks.events import NUMBER_MAX
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.ids import new_id
from leveret.tasks.routing import Exchange

from .suspects import SUSPECTS

if TYPE_CHECKING:
    from leveret.client import Channel, Message

    from .controlled import Controlled

log = logging.getLogger("leveret.tasks.worker")

QUEUE_ARGUMENTS: Final = {"x-expires": 10_000, "x-message-ttl": 300_000}

Verb = Callable[["Controlled", dict[str, Any]], object]
VERBS: Final[dict[str, Verb]] = {}
MARK: Final = "mark"
"""The header by which a worker finds the end of what was revoked before its start."""
_OF_KOMBU: Final = (
    *("binding_arguments", "consumer_arguments", "expires", "max_length"),
    *("max_length_bytes", "message_ttl", "no_declare"),
)
"""What kombu tells of a queue beside, so that monitors look for it."""
MATCHED_WITHIN_S: Final = 1.0
NOTHING: Final = object()
"""What a verb gives that is not answered."""


def verb(function: Verb) -> Verb:
    """Have workers answer to the function's name."""
    VERBS[function.__name__.removesuffix("_")] = function
    return function


class Panel:
    """The commands that a program adds to its workers, as in Celery.

    Examples:
        >>> @Panel.register(name="greet")
        ... def greet(state, name="hare"):
        ...     return {"ok": f"{state.hostname} greets {name}"}
        >>> "greet" in Panel.data
        True
        >>> del Panel.data["greet"]
    """

    data = VERBS

    @classmethod
    def register(
        cls, function: Any = None, /, *, name: str = "", alias: str = "", **_: object
    ) -> Any:
        """Have workers run a function when its name is asked for.

        It gets `state`, which has `app`, `hostname` and `consumer` (the worker), and what the
        asker gave as named arguments; it runs in the worker's loop.
        """
        if function is None:
            return partial(cls.register, name=name, alias=alias)

        def run(worker: Controlled, said: dict[str, Any]) -> object:
            state = SimpleNamespace(app=worker.app, hostname=worker.hostname, consumer=worker)
            return function(state, **said)

        cls.data[name or function.__name__] = run
        if alias:
            cls.data[alias] = run
        return function


control_command = inspect_command = Panel.register


async def is_meant(request: Mapping[str, Any], hostname: str) -> bool:
    """Whether a request is for this worker: by its name, by a pattern, or for all."""
    pattern = request.get("pattern")
    if not pattern:
        destination = request.get("destination")
        return not destination or hostname in destination
    if request.get("matcher") != "pcre":
        return fnmatch.fnmatchcase(hostname, pattern)
    # Some expressions take hours, and nothing else would run here meanwhile.
    look = "import re, sys; sys.exit(re.search(*sys.argv[1:]) is None)"
    with trio.move_on_after(MATCHED_WITHIN_S):
        command = [sys.executable, "-ISc", look, pattern, hostname]
        return (await trio.run_process(command, check=False, capture_stderr=True)).returncode == 0
    log.warning(
        "skipped a control request, because its regular expression is too slow: %r",
        pattern,
    )
    return False


async def serve(worker: Controlled, channel: Channel) -> None:
    """Answer requests until cancelled."""
    exchange = requests_of(worker.app.conf)
    await channel.declare_exchange(exchange, "fanout", durable=False)
    name = f"{worker.hostname}.{exchange}"
    await channel.declare_queue(name, durable=False, auto_delete=True, arguments=QUEUE_ARGUMENTS)
    await channel.bind_queue(name, exchange)
    async for message in channel.consume(name, no_ack=True):
        try:
            await _answer(worker, channel, message)
        except Exception as error:  # noqa: BLE001 - anybody may write there, and all workers read it
            log.warning("could not answer a control request: %r", error)


async def follow_revoked(worker: Controlled, channel: Channel) -> None:
    """Learn which tasks are revoked, those of before the worker's start first, until cancelled."""
    await channel.declare_queue(REVOKED, arguments=REVOKED_ARGUMENTS)
    # For other workers it revokes nothing.
    mark = new_id()
    await channel.publish(b"", REVOKED, properties=Properties(headers={STAMPS: "{}", MARK: mark}))
    async for message in channel.consume(REVOKED, offset="first"):
        try:
            if message.headers.get(MARK) == mark:
                worker.knows_revoked.set()
            elif SUSPECTS in message.headers:
                worker.registry.suspects.heard(json.loads(str(message.headers[SUSPECTS])))
            elif message.headers.get(STAMPS):
                worker.registry.revoke_stamped(stamps_of(json.loads(str(message.headers[STAMPS]))))
            else:
                worker.registry.revoke([message.body.decode()])
        except Exception as error:  # noqa: BLE001 - anybody may write there, and all workers read it
            log.warning("skipped a request to revoke tasks, because it cannot be read: %r", error)
        await message.ack()


async def _answer(worker: Controlled, channel: Channel, message: Message) -> None:
    conf = worker.app.conf
    request = content.decode(message.properties.content_type, message.body, accepted(conf))
    worker.events.clock.heard(message.headers.get("clock"))
    if not await is_meant(request, worker.hostname):
        return
    function = VERBS.get(request["method"])
    if function is None:
        reply: object = {"error": f"no such command: {request['method']!r}"}
    else:
        try:
            reply = function(worker, request.get("arguments") or {})
            if isinstance(reply, Awaitable):
                reply = await reply
        except ImproperlyConfigured as error:
            reply = {"error": str(error)}
        except Exception as error:  # noqa: BLE001 - who asked hears of it, the worker goes on
            reply = {"error": repr(error)}
    to = request.get("reply_to")
    if to and reply is not NOTHING:
        # What has no other form is told as Python writes it.
        plain = json.loads(json.dumps({worker.hostname: reply}, default=repr))
        written = content.encode(plain, conf.task_serializer)
        headers = {"ticket": request.get("ticket"), "clock": worker.events.clock.forward()}
        await channel.publish(
            written.body,
            to["routing_key"],
            exchange=to["exchange"],
            properties=written.headed(headers),
        )


# Looking


@verb
def ping(_worker: Controlled, _said: dict[str, Any]) -> object:
    """Say that it lives."""
    return {"ok": "pong"}


@verb
def active(worker: Controlled, _said: dict[str, Any]) -> object:
    """The tasks that run."""
    return [worker.registry.told(request) for request, _ in list(worker.registry.active.values())]


@verb
def reserved(worker: Controlled, _said: dict[str, Any]) -> object:
    """The tasks that wait for a place."""
    return [worker.registry.told(request) for request in list(worker.registry.reserved.values())]


@verb
def scheduled(worker: Controlled, _said: dict[str, Any]) -> object:
    """The tasks that wait for their time."""
    return [
        {
            "eta": request.eta.isoformat() if request.eta else None,
            "priority": 6,
            "request": worker.registry.told(request),
        }
        for request in worker.registry.scheduled.values()
    ]


@verb
def query_task(worker: Controlled, said: dict[str, Any]) -> object:
    """Where tasks are, by their ids."""
    found = {id_: worker.registry.find(id_) for id_ in _ids(said.get("ids"))}
    return {
        id_: [one[0], worker.registry.told(one[1])] for id_, one in found.items() if one is not None
    }


@verb
def revoked(worker: Controlled, _said: dict[str, Any]) -> object:
    """The ids of the tasks that are revoked."""
    return list(worker.registry.revoked)


@verb
def registered(worker: Controlled, said: dict[str, Any]) -> object:
    """The tasks that it knows."""
    tasks = worker.app.tasks
    names = [name for name in tasks.names() if said.get("builtins") or name[:7] != "celery."]
    wanted = said.get("taskinfoitems") or ()
    told = []
    for name in names:
        values = {item: getattr(tasks[name], item, None) for item in wanted}
        items = " ".join(f"{item}={value}" for item, value in values.items() if value is not None)
        told.append(f"{name} [{items}]" if items else name)
    return told


@verb
def active_queues(worker: Controlled, _said: dict[str, Any]) -> object:
    """The queues that it consumes."""
    return [
        {
            **dict.fromkeys(_OF_KOMBU),
            "name": queue.name,
            "bindings": [],
            "exchange": queue.exchange and _described(queue.exchange),
            "routing_key": queue.routing_key,
            "queue_arguments": dict(queue.queue_arguments) or None,
            "durable": queue.durable,
            "exclusive": queue.exclusive,
            "auto_delete": queue.auto_delete,
            "no_ack": False,
            "alias": queue.alias or None,
            "max_priority": queue.max_priority,
        }
        for queue in worker.queues
    ]


def _described(exchange: Exchange) -> dict[str, Any]:
    """Return an exchange as kombu describes it."""
    arguments = dict(exchange.arguments) or None
    return {**vars(exchange), "arguments": arguments, "passive": False}


@verb
def stats(worker: Controlled, _said: dict[str, Any]) -> object:
    """Counts, and what it uses of its machine."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return {
        "total": dict(worker.registry.total),
        "pid": worker.pid,
        "clock": str(worker.events.clock.value),
        "uptime": round(time.monotonic() - worker.started_at),
        "pool": {
            "implementation": "leveret.tasks",
            "max-concurrency": worker.concurrency,
            "processes": worker.task_pids,
        },
        "broker": {"transport": "amqp"},
        "prefetch_count": worker.prefetch_count,
        "rusage": {"utime": used.ru_utime, "stime": used.ru_stime, "maxrss": used.ru_maxrss},
    }


@verb
def conf(worker: Controlled, said: dict[str, Any]) -> object:
    """Its configuration; what is secret is masked."""
    return worker.app.conf.table(with_defaults=bool(said.get("with_defaults")))


@verb
def clock(worker: Controlled, _said: dict[str, Any]) -> object:
    """Its logical clock."""
    return {"clock": worker.events.clock.value}


@verb
def report(worker: Controlled, _said: dict[str, Any]) -> object:
    """Its version and configuration, for a report."""
    return {"ok": worker.app.bugreport()}


@verb
def hello(worker: Controlled, said: dict[str, Any]) -> object:
    """Exchange what is revoked with another worker."""
    if said.get("from_node") == worker.hostname:
        return NOTHING
    worker.registry.revoke(said.get("revoked") or ())
    return {"revoked": dict(worker.registry.revoked), "clock": worker.events.clock.forward()}


# Acting


def _ids(said: Any) -> list[str]:
    return [said] if isinstance(said, str) else list(said or ())


@verb
def revoke(worker: Controlled, said: dict[str, Any]) -> object:
    """Have tasks not run."""
    ids = _ids(said.get("task_id"))
    worker.registry.revoke(ids, terminate=bool(said.get("terminate")))
    return {"ok": f"tasks {', '.join(ids)} flagged as revoked"}


@verb
def revoke_by_stamped_headers(worker: Controlled, said: dict[str, Any]) -> object:
    """Have tasks not run that have one of these stamps: NAME=VALUE."""
    stamps = stamps_of(said.get("headers"))
    ended = worker.registry.revoke_stamped(stamps, terminate=bool(said.get("terminate")))
    what = f"{len(ended)} running tasks ended" if ended else "but not terminated"
    return {"ok": f"headers {stamps} flagged as revoked, {what}"}


@verb
def terminate(worker: Controlled, said: dict[str, Any]) -> object:
    """Have tasks not run, and end those that do."""
    return revoke(worker, {**said, "terminate": True})


@verb
def rate_limit(worker: Controlled, said: dict[str, Any]) -> object:
    """Limit how many of a task run in a time: TASK 10/m."""
    task = worker.app.tasks.find(said["task_name"])
    if task is None:
        return {"error": "unknown task"}
    try:
        worker.limit_rate(task, said.get("rate_limit"))
    except ImproperlyConfigured as error:
        return {"error": f"Invalid rate limit string: {error}"}
    return {"ok": "new rate limit set successfully" if task.rate_limit else "rate limit disabled"}


@verb
def time_limit(worker: Controlled, said: dict[str, Any]) -> object:
    """Limit how long a task may run, in seconds: TASK SOFT HARD."""
    task = worker.app.tasks.find(said["task_name"])
    if task is None:
        return {"error": "unknown task"}
    limits = [said.get(name) or None for name in ("hard", "soft")]
    if not all(
        one is None or (isinstance(one, int | float) and 0 < one < NUMBER_MAX) for one in limits
    ):
        return {"error": f"time limits are seconds, not {limits}"}
    task.time_limit, task.soft_time_limit = limits
    return {"ok": "time limits set successfully"}


@verb
async def add_consumer(worker: Controlled, said: dict[str, Any]) -> object:
    """Consume one more queue."""
    name = said["queue"]
    queue = worker.app.routes.queue(name)
    if any(said.get(part) for part in ("exchange", "exchange_type", "routing_key")):
        kind = said.get("exchange_type") or "direct"
        exchange = Exchange(said.get("exchange") or name, type=kind)
        queue = replace(queue, exchange=exchange, routing_key=said.get("routing_key") or name)
    added = await worker.add_queue(queue)
    return {"ok": f"add consumer {name}" if added else f"already consuming from {name}"}


@verb
def cancel_consumer(worker: Controlled, said: dict[str, Any]) -> object:
    """Consume a queue no longer."""
    worker.drop_queue(said["queue"])
    return {"ok": f"no longer consuming from {said['queue']}"}


@verb
def pool_grow(worker: Controlled, said: dict[str, Any]) -> object:
    """Run more tasks at a time."""
    worker.resize(int(said.get("n") or 1))
    return {"ok": "pool will grow"}


@verb
def pool_shrink(worker: Controlled, said: dict[str, Any]) -> object:
    """Run fewer tasks at a time."""
    worker.resize(-int(said.get("n") or 1))
    return {"ok": "pool will shrink"}


@verb
def autoscale(worker: Controlled, said: dict[str, Any]) -> object:
    """Run as many tasks at a time as are needed, within bounds: MAX MIN."""
    most, least = said.get("max"), said.get("min") or 1
    worker.scale(most, least)
    return {"ok": f"autoscale now max={most} min={least}"}


@verb
def enable_events(worker: Controlled, _said: dict[str, Any]) -> object:
    """Tell monitors of each task."""
    worker.events.is_on, was_on = True, worker.events.is_on
    return {"ok": "task events already enabled" if was_on else "task events enabled"}


@verb
def disable_events(worker: Controlled, _said: dict[str, Any]) -> object:
    """Tell monitors nothing."""
    worker.events.is_on, was_on = False, worker.events.is_on
    return {"ok": "task events disabled" if was_on else "task events already disabled"}


@verb
def heartbeat(_worker: Controlled, _said: dict[str, Any]) -> object:
    """Send a heartbeat."""
    return NOTHING  # the next one comes within seconds


@verb
def shutdown(worker: Controlled, _said: dict[str, Any]) -> object:
    """Stop, when the running tasks have ended."""
    worker.stop()
    return NOTHING
