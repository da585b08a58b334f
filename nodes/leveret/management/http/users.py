"""Users and virtual hosts: what is told of them, and what they may have."""

from __future__ import annotations

import base64
import hashlib
from typing import Any

from leveret.management.http.paging import Rows, Shown, one_of
from leveret.management.http.request import Call, not_found, unless_gone
from leveret.management.http.routing import route
from leveret.management.operations.changes import Outcome
from leveret.management.operations.entities import VirtualHostFill, count_messages
from leveret.management.operations.limits import (
    list_user_limits,
    list_vhost_limits,
    set_user_limits,
    set_vhost_limits,
)
from leveret.management.operations.rights import check_tag
from leveret.management.operations.topic_permissions import list_topic_permissions
from leveret.management.operations.users import (
    clear_permissions,
    delete_user,
    describe_users,
    list_permissions,
    set_permissions,
)
from leveret.management.operations.virtual_hosts import (
    VirtualHostSeen,
    add_vhost,
    list_vhosts,
    trace_off,
    trace_on,
    update_vhost_metadata,
)
from leveret.node.definitions.contents import tag_names


@route("GET /api/whoami")
async def who_am_i(call: Call) -> Shown:
    """Show your name and tags."""
    return {"name": call.asker.user, "tags": sorted(call.asker.tags)}


@route("GET /api/auth/hash_password/{password}")
async def hash_password(call: Call, password: str) -> Shown:
    """Hash a password, for the field `password_hash` of a user."""
    check_tag(call.asker, "administrator")
    salt = call.parts.random_bytes(4)
    digest = hashlib.sha256(salt + password.encode()).digest()
    return {"ok": base64.b64encode(salt + digest).decode()}


@route("GET /api/users/without-permissions")
async def list_without_permissions(call: Call) -> object:
    """List the users who cannot use any virtual host."""
    allowed = {one.user for one in await call.ask(list_permissions)}
    return Rows([one for one in await call.ask(describe_users) if one["name"] not in allowed])


@route("POST /api/users/bulk-delete")
async def delete_users(call: Call) -> None:
    """Delete several users. Request fields: `users`, a list of names."""
    for user in (await call.body(dict[str, list[str]])).get("users", []):
        with unless_gone():
            await call.ask(delete_user, user=user)


@route("DELETE /api/permissions/{vhost}/{user}")
async def delete_permission(call: Call, vhost: str, user: str) -> None:
    """Remove all permissions of a user in a virtual host."""
    one_of(await call.ask(list_permissions, vhost=vhost), user)
    await call.ask(clear_permissions, user=user, vhost=vhost)


@route("GET /api/users/{user}/permissions")
async def list_permissions_of_user(call: Call, user: str) -> object:
    """List the permissions of a user."""
    one_of(await call.ask(describe_users), user)
    return Rows([row for row in await call.ask(list_permissions) if row.user == user])


@route("GET /api/users/{user}/topic-permissions", "GET /api/topic-permissions/{vhost}/{user}")
async def list_topic_permissions_of_user(call: Call, user: str, vhost: str | None = None) -> object:
    """List the topic permissions of a user, in all virtual hosts or in one."""
    one_of(await call.ask(describe_users), user)
    rows = await call.ask(list_topic_permissions, vhost=vhost)
    own = [row for row in rows if row.user == user]
    if not own and vhost is not None:
        raise not_found()
    return Rows(own)


@route("GET /api/vhost-limits", "GET /api/vhost-limits/{vhost}")
async def list_limits_of_vhosts(call: Call, vhost: str | None = None) -> object:
    """List the limits of virtual hosts."""
    rows = await call.ask(list_vhost_limits, vhost=vhost)
    return Rows(rows, lambda row: {"vhost": row.vhost, "value": row.limits})


@route("GET /api/user-limits", "GET /api/user-limits/{user}")
async def list_limits_of_users(call: Call, user: str | None = None) -> object:
    """List the limits of users."""
    rows = await call.ask(list_user_limits, user=user)
    return Rows(rows, lambda row: {"user": row.user, "value": row.limits})


@route("PUT /api/vhost-limits/{vhost}/{limit}")
async def put_vhost_limit(call: Call, vhost: str, limit: str, value: int) -> None:
    """Set `max-connections` or `max-queues` of a virtual host."""
    rows = await call.ask(list_vhost_limits, vhost=vhost)
    limits = {name: most for row in rows for name, most in row.limits.items()}
    await call.ask(set_vhost_limits, vhost=vhost, limits=limits | {limit: value})


@route("DELETE /api/vhost-limits/{vhost}/{limit}")
async def delete_vhost_limit(call: Call, vhost: str, limit: str) -> None:
    """Remove a limit of a virtual host."""
    await put_vhost_limit.run(call, vhost, limit, -1)


@route("PUT /api/user-limits/{user}/{limit}")
async def put_user_limit(call: Call, user: str, limit: str, value: int) -> None:
    """Set `max-connections` or `max-channels` of a user."""
    await call.ask(set_user_limits, user=user, limits={limit: value})


@route("GET /api/vhosts")
async def show_vhosts(call: Call) -> object:
    """List virtual hosts."""
    vhosts = await call.ask(list_vhosts)
    fills = {fill.vhost: fill for fill in await call.ask(count_messages)}
    return Rows(vhosts, lambda vhost: _vhost(call, vhost, fills.get(vhost.name)))


@route("GET /api/vhosts/{vhost}")
async def show_vhost(call: Call, vhost: str) -> Shown:
    """Show a virtual host."""
    check_tag(call.asker, "administrator")  # unlike the list
    found = one_of(await call.ask(list_vhosts), vhost)
    fills = await call.ask(count_messages, vhost=vhost)
    return _vhost(call, found, fills[0] if fills else None)


@route("PUT /api/vhosts/{vhost}")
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
