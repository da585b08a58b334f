"""The management node of AMQP 1.0, with the paths and status codes of RabbitMQ 4.

Each request does what the same route of the HTTP API does. Operations show, purge and delete
queues. Other changes need a channel: the HTTP API opens one, and here the client already has one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar, cast
from urllib.parse import parse_qsl

import trio

from leveret.actors import paced
from leveret.amqp.errors import AmqpError
from leveret.broker.arguments import decode_arguments
from leveret.broker.channels.operations import asking, bindings, exchanges, naming, queues
from leveret.broker.queues.messages import QueueFailed
from leveret.catalog.catalog import ChangeRefused
from leveret.management.operations.controls import Asker, ControlError, Controls
from leveret.management.operations.queues.listing import (
    QueueSeen,
    delete_queue,
    list_queues,
    purge_queue,
)
from leveret.protocols.amqp10.addresses import escape, unescape
from leveret.protocols.amqp10.errors import Failure, failure_of
from leveret.protocols.amqp10.management import Request, Response
from leveret.protocols.amqp10.tables import OMITTED, from_table, to_table
from leveret.protocols.amqp10.values import Array, Encoded, UInt, ULong, encode

if TYPE_CHECKING:
    from leveret.broker.channels.state import ChannelState
    from leveret.catalog.model import Binding
    from leveret.management.operations.operation import Operation

P = ParamSpec("P")
R = TypeVar("R")

_TAGS: Final = frozenset({"management"})
"""A client needs no tag for these requests, only its permissions."""
_STATUS_BY_KIND: Final = {
    "forbidden": 403,
    "not_found": 404,
    "internal": 500,
    "unavailable": 503,
    "timeout": 503,
}
_STATUS_BY_CODE: Final = {403: 403, 506: 503}
_STATUS_BY_TEXT: Final = {"inequivalent arg": 409, "invalid arg": 409, "cannot declare queue": 403}
"""By the start of the text: AMQP 0-9-1 has only one code for all of these."""
_DIGEST_BYTES: Final = 9

_DECLARED: Final = {"durable": bool, "auto_delete": bool, "arguments": dict}
_QUEUE: Final = _DECLARED | {"exclusive": bool}
_EXCHANGE: Final = _DECLARED | {"type": str, "internal": bool}
_BINDING: Final = {"source": str, "binding_key": str, "arguments": dict}


async def respond(controls: Controls, channel: ChannelState, request: Request) -> Response:
    """Carry out a request as the user of `channel`."""
    try:
        return await _Call(controls, channel).run(request)
    except ControlError as error:
        return Response(_STATUS_BY_KIND.get(error.kind, 400), error.text)
    except Failure as failure:
        return Response(400, failure.description)
    except (AmqpError, ChangeRefused, QueueFailed) as error:
        refusal = error if isinstance(error, AmqpError) else asking.error_of(error)
        text = failure_of(refusal).description
        found = (status for start, status in _STATUS_BY_TEXT.items() if text.startswith(start))
        return Response(next(found, _STATUS_BY_CODE.get(refusal.reply_code, 400)), text)


class _Call:
    """One request."""

    def __init__(self, controls: Controls, channel: ChannelState) -> None:
        self._controls = controls
        self._channel = channel
        self._vhost = channel.vhost

    async def run(self, request: Request) -> Response:
        channel, body = self._channel, request.body
        path, _, query = request.path.partition("?")
        match request.method, path.split("/")[1:]:
            case "PUT", ["queues", name]:
                return await self._declare_queue(_name(name), _fields(body, _QUEUE))
            case "GET", ["queues", name]:
                return Response(200, self._shown(await self._find_queue(_name(name))))
            case "DELETE", ["queues", name]:
                return _counted(await self._delete_queue(_name(name)))
            case "DELETE", ["queues", name, "messages"]:
                queue = (await self._find_queue(_name(name), counts=False)).name
                purged = await self._ask(purge_queue, vhost=self._vhost, queue=queue)
                return _counted(purged.messages)
            case "PUT", ["exchanges", name]:
                given: dict[str, Any] = {"durable": True} | _fields(body, _EXCHANGE)
                await exchanges.declare_exchange(channel, _name(name), **given)
            case "DELETE", ["exchanges", name]:
                await exchanges.delete_exchange(channel, _name(name))
            case "POST", ["bindings"]:
                await self._bind(body)
            case "GET", ["bindings"]:
                found = await self._find_bindings(dict(parse_qsl(query, keep_blank_values=True)))
                return Response(200, [Encoded(encode(_binding(one))) async for one in paced(found)])
            case "DELETE", ["bindings", location]:
                await self._unbind(location)
            case _:
                return Response(404, f"there is nothing at {request.method} {request.path[:300]}")
        return Response(204)

    async def _ask(self, operation: Operation[P, R], *_: P.args, **arguments: P.kwargs) -> R:
        channel = self._channel
        asker = Asker(channel.connection.session.user, _TAGS, partial(naming.is_mine, channel))
        return cast("R", await self._controls.do(asker, operation.name, arguments))

    # Queues

    async def _find_queue(self, name: str, *, counts: bool = True) -> QueueSeen:
        """Return a queue, once it has stored what this client has published."""
        with trio.move_on_after(asking.LED_WITHIN_S):  # another queue may have no leader
            await self._channel.publishing.all_taken()
        found = await self._ask(list_queues, vhost=self._vhost, names=[name], counts=counts)
        if not found.rows:
            raise ControlError("not_found", f"queue '{name}' in vhost '{self._vhost}' not found")
        return found.rows[0]

    async def _declare_queue(self, name: str, given: dict[str, Any]) -> Response:
        if not name:
            raise ControlError("malformed", "declare queue with empty name not allowed")
        known = await self._ask(list_queues, vhost=self._vhost, names=[name], counts=False)
        given.setdefault("durable", True)
        await queues.declare_queue(self._channel, name, **given)
        seen = await self._find_queue(name, counts=bool(known.rows))
        return Response(200 if known.rows else 201, self._shown(seen))

    async def _delete_queue(self, name: str) -> int:
        """Return how many messages the queue had. A missing queue is no error."""
        try:
            seen = await self._find_queue(name)
            queue = naming.queue_named(self._channel, name)
            await self._ask(delete_queue, vhost=self._vhost, queue=name)
        except ControlError as error:
            if error.kind != "not_found":
                raise
            naming.check(self._channel, "queue", name, "configure")
            return 0
        if queue is not None:
            self._channel.connection.exclusive_queues.forget(queue.uid)
        return seen.messages_ready or 0

    def _shown(self, seen: QueueSeen) -> dict[str, object]:
        arguments, count = seen.arguments, seen.messages_ready
        if (queue := naming.queue_named(self._channel, seen.name)) is not None:
            arguments = _arguments(queue.arguments)  # operations don't keep the types of numbers
            replica = self._channel.services.directory.state(queue.uid)
            if count is None and replica is not None:  # no leader has answered
                count = replica.live
        same = ("name", "vhost", "type", "durable", "auto_delete", "exclusive", "leader")
        return {name: getattr(seen, name) for name in same} | {
            "arguments": arguments | {"x-queue-type": seen.type},
            "replicas": Array(seen.members),
            "message_count": ULong(count or 0),
            "consumer_count": UInt(seen.consumers or 0),
        }

    # Bindings

    async def _bind(self, body: object) -> None:
        kind = "queue" if isinstance(body, dict) and "destination_queue" in body else "exchange"
        needed = _BINDING | {f"destination_{kind}": str}
        given = _fields(body, needed)
        if given.keys() != needed.keys() or given.get("destination_queue") == "":
            raise ControlError(
                "malformed",
                "a binding needs the fields source, binding_key and arguments, and either "
                "destination_queue or destination_exchange",
            )
        source, key, arguments, destination = (given[name] for name in needed)
        bind = bindings.bind_queue if kind == "queue" else bindings.bind_exchange
        await bind(self._channel, destination, source, key, arguments)

    async def _find_bindings(self, given: Mapping[str, str]) -> list[Binding]:
        """Return the bindings with a source (`src`), destination (`dstq` or `dste`) and `key`."""
        if "src" not in given or "key" not in given or ("dstq" in given) == ("dste" in given):
            raise ControlError(
                "malformed",
                "the query must contain src (the source exchange), key, and one destination: "
                "dstq for a queue, or dste for an exchange",
            )
        kind = "queue" if "dstq" in given else "exchange"
        wanted = kind, given.get("dstq", given.get("dste")), given["key"]
        await asking.catch_up(self._channel)
        found = self._channel.services.catalog.model.bindings_from(self._vhost, given["src"])
        return [one for one in found if (one.kind, one.destination, one.routing_key) == wanted]

    async def _unbind(self, location: str) -> None:
        parts = (part.partition("=") for part in location.split(";"))
        given = {name: unescape(text) for name, _, text in parts}
        async for one in paced(await self._find_bindings(given)):
            if _digest(one) != given.get("args", ""):
                continue
            bind = bindings.bind_queue if one.kind == "queue" else bindings.bind_exchange
            arguments: Mapping[str, Any] = decode_arguments(one.arguments)
            await bind(
                self._channel, one.destination, one.source, one.routing_key, arguments, unbind=True
            )


def _fields(body: object, kinds: Mapping[str, type]) -> dict[str, Any]:
    """Return the fields of a body, which must have these types."""
    if not isinstance(body, dict):
        raise ControlError("malformed", "the body must be a map")
    for name, value in body.items():
        kind = kinds.get(name) if isinstance(name, str) else None
        if kind is None or not isinstance(value, kind):
            raise ControlError(
                "malformed",
                f"the property {name!r:.300} is unknown, or its value {value!r:.300} has the "
                "wrong type",
            )
    return {str(name): to_table(value) for name, value in body.items()}


def _name(part: str) -> str:
    """Return the name in a path."""
    name = unescape(part)
    if "\r" in name or "\n" in name:
        text = f"Bad name '{name}': line feed and carriage return characters not allowed"
        raise ControlError("malformed", text)
    return name


def _counted(count: int) -> Response:
    return Response(200, {"message_count": ULong(count)})


def _arguments(table: bytes) -> dict[str, object]:
    pairs = ((name, from_table(value)) for name, value in decode_arguments(table).items())
    return {name: value for name, value in pairs if value is not OMITTED}


def _binding(binding: Binding) -> dict[str, object]:
    kind = "dstq" if binding.kind == "queue" else "dste"
    return {
        "source": binding.source,
        f"destination_{binding.kind}": binding.destination,
        "binding_key": binding.routing_key,
        "arguments": _arguments(binding.arguments),
        "location": f"/bindings/src={escape(binding.source)};{kind}={escape(binding.destination)}"
        f";key={escape(binding.routing_key)};args={_digest(binding)}",
    }


def _digest(binding: Binding) -> str:
    """Return what distinguishes bindings that differ only in their arguments."""
    if not decode_arguments(binding.arguments):
        return ""
    return naming.unique(hashlib.sha256(binding.arguments).digest()[:_DIGEST_BYTES])
