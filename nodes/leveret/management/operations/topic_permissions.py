"""Topic permissions: which routing keys a user may use with a topic exchange."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Final

import msgspec
from msgspec.structs import asdict

from leveret.catalog.commands import ClearTopicPermission, SetTopicPermission
from leveret.catalog.model import TopicPermission

from .changes import Outcome, change, changed, fresh_with
from .http_call import Call, not_found
from .operation import VirtualHost, Where, Word, operation
from .parts import NodeParts
from .rights import ADMINISTRATOR
from .rows import Rows, one_of
from .users import check_patterns, describe_users

SUBJECT: Final = "Users and permissions"


class TopicPermissionSeen(msgspec.Struct, frozen=True, kw_only=True):
    """Which keys a user may use with an exchange."""

    user: str
    vhost: str
    exchange: str
    write: str
    read: str


@operation(
    right=ADMINISTRATOR,
    http="PUT /api/topic-permissions/{vhost}/{user}",
    said='user "{user}" has these topic permissions for exchange "{exchange}"'
    ' in virtual host "{vhost}"',
)
async def set_topic_permissions(
    parts: NodeParts, user: str, vhost: VirtualHost, exchange: str, write: str, read: str
) -> Outcome:
    """Limit the routing keys that USER may use on a topic exchange.

    WRITE is for publishing, and READ for bindings. Both are regular expressions, in which
    {username} and {vhost} stand for the user and the virtual host. USER also needs normal
    permissions. The change applies to open channels, too.

    Examples:
      leveret ctl set_topic_permissions -p shop till amq.topic '^{username}[.]' '^news[.]'
      leveret ctl set_topic_permissions ada amq.topic '.*' ''
    """
    check_patterns(write, read)
    done = await change(parts, SetTopicPermission(user, vhost, exchange, write, read))
    return changed(done)


def _cleared(_: Outcome, arguments: Mapping[str, str | None]) -> str:
    exchange = arguments["exchange"]
    of_exchange = "" if exchange is None else f' for exchange "{exchange}"'
    return (
        f'user "{arguments["user"]}" has no topic permissions{of_exchange} in virtual host'
        f' "{arguments["vhost"]}"'
    )


@operation(
    right=ADMINISTRATOR,
    http=(
        "DELETE /api/topic-permissions/{vhost}/{user}",
        "DELETE /api/topic-permissions/{vhost}/{user}/{exchange}",
    ),
    said=_cleared,
)
async def clear_topic_permissions(
    parts: NodeParts,
    user: str,
    vhost: VirtualHost,
    exchange: Annotated[str | None, Word()] = None,
) -> Outcome:
    """Remove the topic permissions of USER.

    This applies to EXCHANGE, or to all exchanges if you do not name one.

    Examples:
      leveret ctl clear_topic_permissions -p shop till amq.topic
      leveret ctl clear_topic_permissions -p shop till
    """
    await fresh_with(parts, user=user, vhost=vhost)
    done = await change(parts, ClearTopicPermission(user, vhost, exchange))
    return Outcome(outcome="exists" if done.outcome == "absent" else "deleted")


@operation(
    right=ADMINISTRATOR,
    http=("GET /api/topic-permissions", "GET /api/vhosts/{vhost}/topic-permissions"),
    columns=("user", "exchange", "write", "read"),
)
async def list_topic_permissions(
    parts: NodeParts, vhost: Where = None
) -> list[TopicPermissionSeen]:
    """List the users' topic permissions.

    Examples:
      leveret ctl list_topic_permissions -p shop
    """
    await fresh_with(parts, vhost=vhost)
    return _seen(parts, lambda permission: vhost in {None, permission.vhost})


@list_topic_permissions.route(
    "GET /api/users/{user}/topic-permissions", "GET /api/topic-permissions/{vhost}/{user}"
)
async def list_topic_permissions_of_user(call: Call, user: str, vhost: str | None = None) -> object:
    """List the topic permissions of a user, in all virtual hosts or in one."""
    one_of(await call.ask(describe_users), user)
    rows = await call.ask(list_topic_permissions, vhost=vhost)
    own = [row for row in rows if row.user == user]
    if not own and vhost is not None:
        raise not_found()
    return Rows(own)


@operation(right=ADMINISTRATOR, columns=("vhost", "exchange", "write", "read"))
async def list_user_topic_permissions(parts: NodeParts, user: str) -> list[TopicPermissionSeen]:
    """List the topic permissions of USER.

    Examples:
      leveret ctl list_user_topic_permissions till
    """
    await fresh_with(parts, user=user)
    return _seen(parts, lambda permission: permission.user == user)


def _seen(
    parts: NodeParts, is_asked: Callable[[TopicPermission], bool]
) -> list[TopicPermissionSeen]:
    return sorted(
        (
            TopicPermissionSeen(**asdict(permission))
            for permission in parts.catalog.model.topic_permissions()
            if is_asked(permission)
        ),
        key=lambda seen: (seen.user, seen.vhost, seen.exchange),
    )
