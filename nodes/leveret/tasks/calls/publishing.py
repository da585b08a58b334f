"""A call as it leaves: its message, and the signals around its way to the broker."""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from functools import cache, partial
from operator import attrgetter
from typing import Any, Final

from leveret.client import Properties
from leveret.tasks import clock, content, message
from leveret.tasks.endpoint.batch import Batch, Outgoing
from leveret.tasks.message import Request
from leveret.tasks.routing import Exchange, Queue
from leveret.tasks.signals import after_task_publish, before_task_publish
from leveret.tasks.signature import Caller, Signature, listed
from leveret.tasks.utils.time import utcoffset

from .options import OF_THE_TASK, PROPERTIES, checked, delivery_mode

_USUAL: Final = frozenset(
    {"task_id", "reply_to", "ignore_result", "priority", "queue", "serializer"}
)
_COPIED: Final = frozenset(
    {
        "shadow",
        "group_index",
        "retries",
        "root_id",
        "parent_id",
        "argsrepr",
        "kwargsrepr",
        "replaced_task_nesting",
        "stamped_headers",
        "chord",
    }
)
"""Options that are attributes of a request under the same name."""
_options_of: Final = attrgetter(*OF_THE_TASK)
_TOLD: Final = ("root_id", "parent_id", "retries", "eta", "expires")
"""Headers of a task's message that its event has, too."""
_CHANGEABLE: Final = ("correlation_id", "reply_to", "priority", "delivery_mode", *PROPERTIES)
"""The properties that handlers of `before_task_publish` see, and may change."""


def message_of(app: Caller, task: Signature, chain: Sequence[Mapping[str, Any]]) -> Outgoing:
    """Return the message of one task's call, which is about to leave.

    chain: the steps behind it, the next one last.

    Raises:
        TypeError, ValueError: an argument has no form in the serializer; an option is wrong.
    """
    return about_to_leave(*built(app, task, chain))


def built(
    app: Caller, task: Signature, chain: Sequence[Mapping[str, Any]]
) -> tuple[Request, Outgoing]:
    """Return one task's call, and its message.

    Raises:
        TypeError, ValueError: an argument has no form in the serializer; an option is wrong.
    """
    conf, known = app.conf, app.tasks.find(task.task)
    args, kwargs = task.args, task.kwargs
    options = app.routes.options(task.task, args, kwargs, task.options, task=known)
    if known is not None:
        for name, value in zip(OF_THE_TASK, _options_of(known), strict=True):
            if value is not None and options.get(name) is None:
                options[name] = value
        if options.get("shadow") is None:
            options["shadow"] = known.shadow_name(args, kwargs, options)
    options = checked(options)
    kept = options.get("delivery_mode") or delivery_mode(conf.task_default_delivery_mode)
    now = clock.now()
    request = Request(task.task, options["task_id"], args, kwargs)
    request.origin = _origin(os.getpid())
    request.ignore_result = bool(options.get("ignore_result"))
    request.reply_to = options.get("reply_to")
    request.priority = options.get("priority", int(conf.task_default_priority or 0))
    request.chain = [dict(one) for one in chain] if chain else None
    more: dict[str, Any] | None = None
    if not _USUAL.issuperset(options):
        _add_options(request, options, now)
        more = {name: options[name] for name in PROPERTIES if name in options}
    route = app.routes.route(options)
    properties, body = message.encode(
        request,
        serializer=options.get("serializer") or conf.task_serializer,
        compression=options.get("compression") or conf.task_compression,
        delivery_mode=kept,
        now=now,
        more=more,
    )
    return request, Outgoing(route.exchange, route.routing_key, properties, body, route.queue)


def _add_options(request: Request, options: Mapping[str, Any], now: datetime) -> None:
    """Add the options that most calls don't have."""
    hard, soft = request.timelimit = options.get("time_limit"), options.get("soft_time_limit")
    if hard is not None and soft is not None and soft > hard:
        raise ValueError("soft_time_limit must be less than or equal to time_limit")
    countdown = options.get("countdown")
    due = ("eta", options.get("eta")) if countdown is None else ("countdown", countdown)
    request.eta = message.moment(*due, now)
    request.expires = message.moment("expires", options.get("expires"), now)
    request.group = options.get("group_id")
    request.callbacks = listed(options.get("link")) or None
    request.errbacks = listed(options.get("link_error")) or None
    request.headers = dict(options.get("headers") or {})
    request.stamps = {name: options.get(name) for name in options.get("stamped_headers") or ()}
    for name in _COPIED & options.keys():
        setattr(request, name, options[name])


@cache
def _origin(pid: int) -> str:
    return f"gen{pid}@{socket.gethostname()}"


class _Properties(dict[str, Any]):
    """The properties of a message, for signal handlers: as items, and also as attributes."""

    def __getattr__(self, name: str) -> Any:
        if name not in Properties.__slots__:
            raise AttributeError(name)
        return self.get(name)

    __setattr__ = dict.__setitem__


def about_to_leave(request: Request, outgoing: Outgoing) -> Outgoing:
    """Send `before_task_publish`, and return the message with the changes of its handlers."""
    if not before_task_publish.receivers:
        return outgoing
    sent = outgoing.properties
    headers = sent.headers = {**message.silent_headers(), **(sent.headers or {})}
    before = {name: value for name in _CHANGEABLE if (value := getattr(sent, name)) is not None}
    properties, body = _Properties(before), message.body_of(request)
    before_task_publish.send(
        request.task,
        body=tuple(body),
        exchange=outgoing.exchange,
        routing_key=outgoing.routing_key,
        headers=headers,
        properties=properties,
        declare=[outgoing.queue] if outgoing.queue is not None else [],
        retry_policy=None,
    )
    for name, value in checked(properties).items():
        if name in _CHANGEABLE:
            setattr(sent, name, value)
    written = content.encode(body, sent.content_type or "json").body
    if "compression" in headers:
        written = content.compress(written, str(headers["compression"]))[1]
    return Outgoing(outgoing.exchange, outgoing.routing_key, sent, written, outgoing.queue)


def tell_monitors(app: Caller, batch: Batch) -> None:
    """Add to a batch what monitors hear of its tasks, if `task_send_sent_event` is on."""
    batch.messages += sent_events(app, batch.messages)


def sent_events(app: Caller, messages: Iterable[Outgoing]) -> list[Outgoing]:
    """Return what monitors hear of the tasks among messages, if they are to."""
    if not app.conf.task_send_sent_event:
        return []
    said = {
        "type": "task-sent",
        "hostname": _origin(os.getpid()),
        "timestamp": time.time(),
        "utcoffset": utcoffset(),
        "pid": os.getpid(),
        "clock": 0,
    }
    events = []
    for outgoing in messages:
        headers = outgoing.properties.headers or {}
        if "task" in headers:  # and no result
            told = {name: headers.get(name) for name in _TOLD}
            events.append(
                {
                    **said,
                    **told,
                    "uuid": headers["id"],
                    "name": headers.get("shadow") or headers["task"],
                    "args": headers["argsrepr"],
                    "kwargs": headers["kwargsrepr"],
                    "queue": outgoing.queue.name if outgoing.queue else outgoing.routing_key,
                    "exchange": outgoing.exchange,
                    "routing_key": outgoing.routing_key,
                }
            )
    if not events:
        return []
    name = app.conf.event_exchange
    # With an alias only the exchange is declared: the queues are the monitors' own.
    place = Queue(name, Exchange(name, "topic"), alias=name)
    properties = Properties(content_type="application/json", delivery_mode=1)
    body = json.dumps(events, default=repr).encode()
    return [Outgoing(name, "task.multi", properties, body, place)]


def noted(batch: Batch) -> Callable[[], None]:
    """Return what tells handlers of a batch's messages, for when the broker has them."""
    # A link takes them out of the batch.
    return partial(_tell, tuple(batch.messages)) if after_task_publish.receivers else _nobody


def _nobody() -> None:
    """Nobody listens."""


def _tell(messages: Iterable[Outgoing]) -> None:
    for outgoing in messages:
        properties = outgoing.properties
        if "task" in (properties.headers or {}):  # and no result
            kind = frozenset({properties.content_type or ""})
            request = message.decode(properties, outgoing.body, kind)
            after_task_publish.send(
                request.task,
                body=tuple(message.body_of(request)),
                exchange=outgoing.exchange,
                routing_key=outgoing.routing_key,
                headers=properties.headers,
            )
