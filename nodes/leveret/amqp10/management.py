"""The management node: clients declare, look at and delete by requests like those of HTTP.

A request is a message with a path in `to` and a method in `subject`; the response's `subject` is a
status. Paths, statuses and texts are RabbitMQ 4's.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import parse_qs

from leveret.amqp import spec
from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import decode_table
from leveret.broker.channels.operations import asking, bindings, exchanges, naming, queues
from leveret.broker.queues.messages import QueueFailed
from leveret.catalog.catalog import ChangeRefused

from .addresses import escape, unescape
from .errors import Failure, failure_of
from .tables import OMITTED, from_table, to_table
from .values import Array, UInt, ULong

if TYPE_CHECKING:
    from leveret.amqp.fields import Value
    from leveret.broker.channels.state import ChannelState
    from leveret.catalog.model import Binding

ADDRESS: Final = "/management"

_STATUSES: Final = {403: 403, 404: 404, 405: 409, 406: 409, 506: 503}
"""By the reply code of what failed; 400 for the others."""
_ARGUMENTS_OCTETS: Final = 9
"""Of the mark that tells bindings with different arguments apart."""


class Request(NamedTuple):
    """What a client asks."""

    method: str
    path: str
    body: object


class Response(NamedTuple):
    """What it gets; an error's body is its text."""

    status: int
    body: object = None


class _Refused(Exception):
    """A request that cannot be carried out."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.response = Response(status, text)


async def respond(channel: ChannelState, request: Request) -> Response:
    """Carry a request out."""
    path, _, query = request.path.partition("?")
    try:
        match request.method, path.split("/")[1:]:
            case "PUT", ["queues", name]:
                return await _declare_queue(channel, _name(name), _fields(request.body, _QUEUE))
            case "GET", ["queues", name]:
                return await _show_queue(channel, _name(name))
            case "DELETE", ["queues", name]:
                method = spec.QueueDelete(queue=_given(_name(name), "delete queue"))
                return _counted(await queues.delete_queue_named(channel, method))
            case "DELETE", ["queues", name, "messages"]:
                purge = spec.QueuePurge(queue=_given(_name(name), "purge queue"))
                return _counted(await queues.purge_queue(channel, purge))
            case "PUT", ["exchanges", name]:
                return await _declare_exchange(
                    channel, _name(name), _fields(request.body, _EXCHANGE)
                )
            case "DELETE", ["exchanges", name]:
                await exchanges.delete_exchange(channel, spec.ExchangeDelete(exchange=_name(name)))
                return Response(204)
            case "POST", ["bindings"]:
                return await _bind(channel, _fields(request.body, _BINDING))
            case "GET", ["bindings"]:
                found = {key: values[0] for key, values in parse_qs(query, True).items()}
                return Response(200, [_shown(one) for one in await _find(channel, found)])
            case "DELETE", ["bindings", location]:
                return await _unbind(channel, location)
    except _Refused as refused:
        return refused.response
    except AmqpError as error:
        return Response(_STATUSES.get(error.reply_code, 400), failure_of(error).description)
    except (ChangeRefused, QueueFailed) as error:
        return Response(400, failure_of(asking.error_of(error)).description)
    return Response(404, f"there is nothing at {request.method} {request.path[:300]}")


# What requests say

_QUEUE: Final[dict[str, type]] = {
    "durable": bool,
    "exclusive": bool,
    "auto_delete": bool,
    "arguments": dict,
}
_EXCHANGE: Final[dict[str, type]] = {
    "type": str,
    "durable": bool,
    "auto_delete": bool,
    "internal": bool,
    "arguments": dict,
}
_BINDING: Final[dict[str, type]] = {
    "source": str,
    "destination_queue": str,
    "destination_exchange": str,
    "binding_key": str,
    "arguments": dict,
}


def _fields(body: object, kinds: Mapping[str, type]) -> dict[str, Any]:
    """Return what a body says."""
    if not isinstance(body, dict):
        raise _Refused(400, "the body must be a map")
    for name, value in body.items():
        kind = kinds.get(name) if isinstance(name, str) else None
        if kind is None or not isinstance(value, kind):
            raise _Refused(400, f"bad property {name!r}: {value!r}")
    return {str(name): to_table(value) for name, value in body.items()}


def _name(part: str) -> str:
    """Return the name in a path."""
    try:
        name = unescape(part)
    except Failure as failure:
        raise _Refused(400, failure.description) from None
    if "\r" in name or "\n" in name:
        raise _Refused(
            400, f"Bad name '{name}': line feed and carriage return characters not allowed"
        )
    return name


def _given(name: str, what: str) -> str:
    if not name:
        raise _Refused(400, f"{what} with empty name not allowed")
    return name


# Queues and exchanges


async def _declare_queue(channel: ChannelState, name: str, given: dict[str, Any]) -> Response:
    await asking.catch_up(channel)
    is_known = naming.queue_named(channel, _given(name, "declare queue")) is not None
    method = spec.QueueDeclare(
        queue=name,
        durable=given.get("durable", True),
        exclusive=given.get("exclusive", False),
        auto_delete=given.get("auto_delete", False),
        arguments=given.get("arguments", {}),
    )
    answer = await queues.declare_queue(channel, method)
    return Response(200 if is_known else 201, _queue(channel, name, answer))


async def _show_queue(channel: ChannelState, name: str) -> Response:
    method = spec.QueueDeclare(queue=_given(name, "show queue"), passive=True)
    return Response(200, _queue(channel, name, await queues.declare_queue(channel, method)))


def _queue(channel: ChannelState, name: str, counts: object) -> dict[str, object]:
    """Return what a client is told of a queue."""
    queue = naming.queue_named(channel, name)
    if queue is None or not isinstance(counts, spec.QueueDeclareOk):
        raise _Refused(404, f"queue '{name}' in vhost '{channel.vhost}' not found")
    model, logs = channel.services.catalog.model, channel.services.directory.logs
    leader: int | None = queue.home
    places: tuple[int, ...] = (queue.home,)
    if queue.shard:
        leader = logs.of(queue).leader
        places = model.placed(queue.shard) or tuple(node.id for node in model.nodes())
    names = {node.id: node.name for node in model.nodes()}
    arguments = decode_table(queue.arguments, 0)[0]
    return {
        "name": name,
        "vhost": queue.vhost,
        "type": str(arguments.get("x-queue-type", "classic")),
        "durable": queue.durable,
        "auto_delete": queue.auto_delete,
        "exclusive": queue.exclusive,
        "arguments": _told(arguments),
        "leader": names.get(leader or 0),
        "replicas": Array(names[place] for place in places if place in names),
        "message_count": ULong(counts.message_count),
        "consumer_count": UInt(counts.consumer_count),
    }


def _told(arguments: Mapping[str, Value]) -> dict[str, object]:
    pairs = ((name, from_table(value)) for name, value in arguments.items())
    return {name: value for name, value in pairs if value is not OMITTED}


def _counted(answer: object) -> Response:
    assert isinstance(answer, spec.QueueDeleteOk | spec.QueuePurgeOk)
    return Response(200, {"message_count": ULong(answer.message_count)})


async def _declare_exchange(channel: ChannelState, name: str, given: dict[str, Any]) -> Response:
    method = spec.ExchangeDeclare(
        exchange=name,
        type=given.get("type", "direct"),
        durable=given.get("durable", True),
        auto_delete=given.get("auto_delete", False),
        internal=given.get("internal", False),
        arguments=given.get("arguments", {}),
    )
    try:
        await exchanges.declare_exchange(channel, method)
    except AmqpError as error:
        if error.reply_code == 406 and "inequivalent" not in error.reply_text:
            raise _Refused(400, failure_of(error).description) from None
        raise
    return Response(204)


# Bindings


async def _bind(channel: ChannelState, given: dict[str, Any]) -> Response:
    source, key, arguments = (given.get(one) for one in ("source", "binding_key", "arguments"))
    queue, exchange = given.get("destination_queue"), given.get("destination_exchange")
    if source is None or key is None or arguments is None or (queue is None) == (exchange is None):
        raise _Refused(
            400,
            "a binding needs the fields source, binding_key and arguments, and either "
            "destination_queue or destination_exchange",
        )
    try:
        if queue is not None:
            bind = spec.QueueBind(
                queue=_given(queue, "bind queue"),
                exchange=source,
                routing_key=key,
                arguments=arguments,
            )
            await bindings.bind_queue(channel, bind)
        else:
            await bindings.bind_exchange(
                channel,
                spec.ExchangeBind(
                    destination=exchange or "",
                    source=source,
                    routing_key=key,
                    arguments=arguments,
                ),
            )
    except AmqpError as error:
        if error.reply_code == 404:  # it is not what the path names
            raise _Refused(400, failure_of(error).description) from None
        raise
    return Response(204)


async def _find(channel: ChannelState, given: Mapping[str, str]) -> list[Binding]:
    """Return the bindings with a source (`src`), destination (`dstq` or `dste`) and `key`."""
    if "src" not in given or "key" not in given or ("dstq" in given) == ("dste" in given):
        raise _Refused(400, "the query must contain src, key, and either dstq or dste")
    kind = "queue" if "dstq" in given else "exchange"
    wanted = kind, given.get("dstq", given.get("dste")), given["key"]
    await asking.catch_up(channel)
    return [
        binding
        for binding in channel.services.catalog.model.bindings_from(channel.vhost, given["src"])
        if (binding.kind, binding.destination, binding.routing_key) == wanted
    ]


def _shown(binding: Binding) -> dict[str, object]:
    return {
        "source": binding.source,
        f"destination_{binding.kind}": binding.destination,
        "binding_key": binding.routing_key,
        "arguments": _told(decode_table(binding.arguments, 0)[0]),
        "location": _location(binding),
    }


def _location(binding: Binding) -> str:
    """Return the path at which a binding is deleted."""
    kind = "dstq" if binding.kind == "queue" else "dste"
    return (
        f"/bindings/src={escape(binding.source)};{kind}={escape(binding.destination)}"
        f";key={escape(binding.routing_key)};args={_mark(binding)}"
    )


def _mark(binding: Binding) -> str:
    if not decode_table(binding.arguments, 0)[0]:
        return ""
    digest = hashlib.sha256(binding.arguments).digest()
    return naming.unique(digest[:_ARGUMENTS_OCTETS])


async def _unbind(channel: ChannelState, location: str) -> Response:
    given = {name: text for name, _, text in (part.partition("=") for part in location.split(";"))}
    mark = given.pop("args", "")
    for binding in await _find(channel, {name: _name(text) for name, text in given.items()}):
        if _mark(binding) == mark:
            arguments = decode_table(binding.arguments, 0)[0]
            if binding.kind == "queue":
                unbind = spec.QueueUnbind(
                    queue=binding.destination,
                    exchange=binding.source,
                    routing_key=binding.routing_key,
                    arguments=arguments,
                )
                await bindings.bind_queue(channel, unbind)
            else:
                await bindings.bind_exchange(
                    channel,
                    spec.ExchangeUnbind(
                        destination=binding.destination,
                        source=binding.source,
                        routing_key=binding.routing_key,
                        arguments=arguments,
                    ),
                )
    return Response(204)
