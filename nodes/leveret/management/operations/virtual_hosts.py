"""Virtual hosts: name spaces of exchanges, queues and permissions."""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter
from typing import Annotated, Any, Final

import msgspec

from leveret.broker.arguments import QUEUE_TYPES
from leveret.catalog.commands import AddVirtualHost, DeleteVirtualHost, UpdateVirtualHost
from leveret.node.definitions.contents import tag_names

from .changes import Outcome, change, fresh, no_vhost
from .controls import ControlError
from .global_parameters import keep_elsewhere
from .http_call import Call
from .operation import Option, VirtualHost, operation
from .parts import NodeParts
from .queues.listing import VirtualHostFill, count_messages
from .rights import ADMINISTRATOR, InVirtualHosts
from .rows import Rows, Shown, one_of
from .users import set_permissions

SUBJECT: Final = "Virtual hosts and limits"
Description = Annotated[str | None, Option("What the virtual host is for.", metavar="TEXT")]
Tags = Annotated[list[str] | None, Option("Tags, separated by commas.", metavar="TAG,…")]
DefaultQueueType = Annotated[
    str | None,
    Option(
        "Type of queues that are declared without x-queue-type.",
        choices=tuple(sorted(QUEUE_TYPES)),
    ),
]


class VirtualHostSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A virtual host, with how much is in it."""

    name: str
    exchanges: int
    queues: int
    description: str = ""
    tags: list[str] = []
    default_queue_type: str = ""
    tracing: bool = False
    protected_from_deletion: bool = False


def _added(done: Outcome, arguments: Mapping[str, object]) -> str:
    said = "exists already" if done.outcome == "exists" else "was added"
    return f'virtual host "{arguments["vhost"]}" {said}'


@operation(right=ADMINISTRATOR, said=_added)
async def add_vhost(
    parts: NodeParts,
    vhost: str,
    description: Description = None,
    tags: Tags = None,
    default_queue_type: DefaultQueueType = None,
) -> Outcome:
    """Add a virtual host.

    It gets the standard exchanges. If VHOST exists already, nothing changes.

    Examples:
      leveret ctl add_vhost shop
      leveret ctl add_vhost shop --description "the shop's orders" --default-queue-type quorum
    """
    if not vhost:
        raise ControlError("refused", "a virtual host needs a name")
    _check_type(default_queue_type)
    done = await change(
        parts,
        AddVirtualHost(
            vhost,
            description or "",
            tuple(dict.fromkeys(tags or ())),
            default_queue_type or "",
        ),
    )
    return Outcome(outcome="exists" if done.outcome == "exists" else "created")


@add_vhost.route("PUT /api/vhosts/{vhost}")
async def put_vhost(
    call: Call,
    vhost: str,
    description: str | None = None,
    tags: str | list[str] | None = None,
    default_queue_type: str | None = None,
    *,
    tracing: bool | None = None,
) -> Outcome:
    """Add or change a virtual host. If you add one, your user gets all permissions in it.

    If you change one, the fields that you leave out keep their values.
    """
    metadata: dict[str, Any] = {
        "vhost": vhost,
        "description": description,
        "tags": list(tag_names(tags)) if isinstance(tags, str) else tags,
        "default_queue_type": default_queue_type,
    }
    done = await call.ask(add_vhost, **metadata)
    if done.outcome == "exists":
        await call.ask(update_vhost_metadata, **metadata)
    else:
        everything = dict.fromkeys(("configure", "write", "read"), ".*")
        await call.ask(set_permissions, user=call.asker.user, vhost=vhost, **everything)
    if tracing is not None:
        await call.ask(trace_on if tracing else trace_off, vhost=vhost)
    return done


@operation(right=ADMINISTRATOR, said='virtual host "{vhost}" was changed')
async def update_vhost_metadata(
    parts: NodeParts,
    vhost: str,
    description: Description = None,
    tags: Tags = None,
    default_queue_type: DefaultQueueType = None,
) -> Outcome:
    """Change the description, tags or default queue type of VHOST.

    Options that you do not give keep their value. Existing queues keep their type.

    Examples:
      leveret ctl update_vhost_metadata shop --default-queue-type quorum
      leveret ctl update_vhost_metadata shop --description "orders" --tags sales,eu
    """
    _check_type(default_queue_type)
    unique = None if tags is None else tuple(dict.fromkeys(tags))
    return await _update(parts, UpdateVirtualHost(vhost, description, unique, default_queue_type))


async def _update(parts: NodeParts, command: UpdateVirtualHost) -> Outcome:
    done = await change(parts, command)
    return Outcome(outcome="exists" if done.outcome == "exists" else "changed")


@operation(
    right=ADMINISTRATOR,
    http="POST /api/vhosts/{vhost}/deletion/protection",
    said='virtual host "{vhost}" is protected from deletion',
)
async def enable_vhost_deletion_protection(parts: NodeParts, vhost: str) -> Outcome:
    """Protect VHOST from being deleted.

    Examples:
      leveret ctl enable_vhost_deletion_protection shop
    """
    return await _update(parts, UpdateVirtualHost(vhost, is_protected=True))


@operation(
    right=ADMINISTRATOR,
    http="DELETE /api/vhosts/{vhost}/deletion/protection",
    said='virtual host "{vhost}" can be deleted',
)
async def disable_vhost_deletion_protection(parts: NodeParts, vhost: str) -> Outcome:
    """Turn off the deletion protection of VHOST.

    Examples:
      leveret ctl disable_vhost_deletion_protection shop
    """
    return await _update(parts, UpdateVirtualHost(vhost, is_protected=False))


@operation(right=ADMINISTRATOR, said="Trace enabled for vhost {vhost}")
async def trace_on(parts: NodeParts, vhost: VirtualHost) -> Outcome:
    """Copy all messages of a virtual host to the exchange amq.rabbitmq.trace.

    A message is copied when it is published and when it is delivered. Bind a queue to the
    exchange with a routing key such as publish.EXCHANGE, deliver.QUEUE or #. Tracing
    makes the broker slower, on all nodes, until you call trace_off.

    Examples:
      leveret ctl trace_on -p shop
    """
    return await _update(parts, UpdateVirtualHost(vhost, is_traced=True))


@operation(right=ADMINISTRATOR, said="Trace disabled for vhost {vhost}")
async def trace_off(parts: NodeParts, vhost: VirtualHost) -> Outcome:
    """Stop copying messages to the exchange amq.rabbitmq.trace.

    Examples:
      leveret ctl trace_off -p shop
    """
    return await _update(parts, UpdateVirtualHost(vhost, is_traced=False))


@operation(
    right=ADMINISTRATOR,
    http="DELETE /api/vhosts/{vhost}",
    said='virtual host "{vhost}" is deleted',
)
async def delete_vhost(parts: NodeParts, vhost: str) -> Outcome:
    """Delete VHOST with all its queues and messages.

    Its exchanges and permissions are deleted, too, and its connections are closed.

    Examples:
      leveret ctl delete_vhost shop
    """
    await keep_elsewhere(parts, vhost)
    done = await change(parts, DeleteVirtualHost(vhost))
    if done.outcome == "absent":
        raise no_vhost(vhost)
    return Outcome(outcome="deleted")


@operation(
    right=InVirtualHosts(everywhere="monitoring", vhost_of=attrgetter("name")),
    columns=("name",),
    chooses=True,
)
async def list_vhosts(parts: NodeParts) -> list[VirtualHostSeen]:
    """List virtual hosts.

    Columns are name, description, tags, default_queue_type, tracing, protected_from_deletion,
    exchanges and queues.

    Examples:
      leveret ctl list_vhosts
      leveret ctl list_vhosts name queues
    """
    model = await fresh(parts)
    return sorted(
        (
            VirtualHostSeen(
                name=vhost.name,
                exchanges=len(model.exchanges(vhost.name)),
                queues=len(model.queues(vhost.name)),
                description=vhost.description,
                tags=list(vhost.tags),
                default_queue_type=vhost.default_queue_type,
                tracing=vhost.is_traced,
                protected_from_deletion=vhost.is_protected,
            )
            for vhost in model.vhosts()
        ),
        key=lambda seen: seen.name,
    )


@list_vhosts.route("GET /api/vhosts")
async def show_vhosts(call: Call, reply: list[VirtualHostSeen]) -> object:
    """List virtual hosts."""
    fills = {fill.vhost: fill for fill in await call.ask(count_messages)}
    return Rows(reply, lambda vhost: _vhost(call, vhost, fills.get(vhost.name)))


@list_vhosts.route("administrator GET /api/vhosts/{vhost}")
async def show_vhost(call: Call, reply: list[VirtualHostSeen], vhost: str) -> Shown:
    """Show a virtual host."""
    found = one_of(reply, vhost)
    fills = await call.ask(count_messages, vhost=vhost)
    return _vhost(call, found, fills[0] if fills else None)


def _vhost(call: Call, vhost: VirtualHostSeen, fill: VirtualHostFill | None) -> Shown:
    ready, unacknowledged = 0, 0
    if fill is not None:
        ready, unacknowledged = fill.messages_ready, fill.messages_unacknowledged
    up = {*call.parts.peers.up, call.parts.identity.node}
    return {
        "cluster_state": {
            node.name: "running" if node.id in up else "stopped"
            for node in call.parts.catalog.model.nodes()
        },
        "messages": ready + unacknowledged,
        "messages_ready": ready,
        "messages_unacknowledged": unacknowledged,
        "name": vhost.name,
        "description": vhost.description,
        "tags": vhost.tags,
        "default_queue_type": vhost.default_queue_type or "undefined",
        "metadata": {"description": vhost.description, "tags": vhost.tags},
        "tracing": vhost.tracing,
        "protected_from_deletion": vhost.protected_from_deletion,
    }


def _check_type(queue_type: str | None) -> None:
    """Accept or refuse a type for the queues that are declared without one.

    Raises:
        ControlError: there is no such type.
    """
    if queue_type and queue_type not in QUEUE_TYPES:
        raise ControlError(
            "refused",
            f"unsupported queue type '{queue_type}'",
            remedy=f"the types are: {', '.join(sorted(QUEUE_TYPES))}",
        )
