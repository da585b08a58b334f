"""How many connections, queues and channels virtual hosts and users may have."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Annotated, Final, Literal

import msgspec

from leveret.catalog.commands import PutUser, UpdateVirtualHost
from leveret.catalog.model import NO_LIMIT
from leveret.node.definitions.limits import (
    USER_LIMITS,
    VHOST_LIMITS,
    limit_of,
    limits_of_user,
    limits_of_vhost,
)

from .changes import Outcome, change, fresh_with
from .controls import ControlError
from .http_call import Call
from .operation import Option, Terminal, VirtualHost, operation
from .parts import NodeParts
from .rights import ADMINISTRATOR, MANAGEMENT, OF_VHOSTS
from .rows import Rows

SUBJECT: Final = "Virtual hosts and limits"


class VirtualHostLimitsSeen(msgspec.Struct, frozen=True, kw_only=True):
    """The limits that a virtual host has."""

    vhost: str
    limits: dict[str, int]


class UserLimitsSeen(msgspec.Struct, frozen=True, kw_only=True):
    """The limits that a user has."""

    user: str
    limits: dict[str, int]


@operation(right=ADMINISTRATOR, said='virtual host "{vhost}" has these limits')
async def set_vhost_limits(parts: NodeParts, vhost: VirtualHost, limits: dict[str, int]) -> Outcome:
    """Set the LIMITS of a virtual host.

    LIMITS is a JSON object with max-connections and max-queues, counted on all nodes. It
    replaces all earlier limits. A negative number means no limit. Existing connections and
    queues stay.

    Examples:
      leveret ctl set_vhost_limits -p shop '{"max-connections": 100, "max-queues": 1000}'
    """
    checked = _checked(limits, VHOST_LIMITS)
    return await _change_vhost(parts, vhost, checked)


@set_vhost_limits.route("PUT /api/vhost-limits/{vhost}/{limit}")
async def put_vhost_limit(call: Call, vhost: str, limit: str, value: int) -> None:
    """Set `max-connections` or `max-queues` of a virtual host."""
    rows = await call.ask(list_vhost_limits, vhost=vhost)
    limits = {name: most for row in rows for name, most in row.limits.items()}
    await call.ask(set_vhost_limits, vhost=vhost, limits=limits | {limit: value})


@set_vhost_limits.route("DELETE /api/vhost-limits/{vhost}/{limit}")
async def delete_vhost_limit(call: Call, vhost: str, limit: str) -> None:
    """Remove a limit of a virtual host."""
    await put_vhost_limit(call, vhost, limit, -1)


@operation(right=ADMINISTRATOR, said='virtual host "{vhost}" has no limits')
async def clear_vhost_limits(parts: NodeParts, vhost: VirtualHost) -> Outcome:
    """Remove all limits of a virtual host.

    Examples:
      leveret ctl clear_vhost_limits -p shop
    """
    return await _change_vhost(parts, vhost, {})


async def _change_vhost(parts: NodeParts, vhost: str, limits: Mapping[str, int]) -> Outcome:
    done = await change(
        parts,
        UpdateVirtualHost(
            vhost,
            connections_max=limits.get("max-connections", NO_LIMIT),
            queues_max=limits.get("max-queues", NO_LIMIT),
        ),
    )
    return Outcome(outcome="exists" if done.outcome == "exists" else "changed")


@operation(right=OF_VHOSTS)
async def list_vhost_limits(
    parts: NodeParts,
    vhost: Annotated[
        str | None, Option("Only this virtual host.", ("-p", "--vhost"), metavar="VHOST")
    ] = None,
) -> list[VirtualHostLimitsSeen]:
    """List the limits of virtual hosts.

    Examples:
      leveret ctl list_vhost_limits
      leveret ctl list_vhost_limits -p shop
    """
    model = await fresh_with(parts, vhost=vhost)
    seen = [
        VirtualHostLimitsSeen(vhost=where.name, limits=limits_of_vhost(where))
        for where in sorted(model.vhosts(), key=lambda where: where.name)
        if vhost in (None, where.name)
    ]
    return [one for one in seen if one.limits]


@list_vhost_limits.route("GET /api/vhost-limits", "GET /api/vhost-limits/{vhost}")
async def list_limits_of_vhosts(_: Call, reply: list[VirtualHostLimitsSeen]) -> object:
    """List the limits of virtual hosts."""
    return Rows(reply, lambda row: {"vhost": row.vhost, "value": row.limits})


@list_vhost_limits.command()
def _print_vhost_limits(target: Terminal, reply: list[VirtualHostLimitsSeen]) -> None:
    rows = [{"vhost": one.vhost, "limits": json.dumps(one.limits)} for one in reply]
    target.show(rows, ("vhost", "limits"))


@operation(right=ADMINISTRATOR, said='user "{user}" has these limits')
async def set_user_limits(parts: NodeParts, user: str, limits: dict[str, int]) -> Outcome:
    """Set LIMITS for USER.

    LIMITS is a JSON object with max-connections or max-channels, counted on all nodes. Limits
    that it does not name stay as they are. A negative number means no limit.

    Examples:
      leveret ctl set_user_limits till '{"max-connections": 2, "max-channels": 10}'
    """
    return await _change_user(parts, user, _checked(limits, USER_LIMITS))


@set_user_limits.route("PUT /api/user-limits/{user}/{limit}")
async def put_user_limit(call: Call, user: str, limit: str, value: int) -> None:
    """Set `max-connections` or `max-channels` of a user."""
    await call.ask(set_user_limits, user=user, limits={limit: value})


@operation(
    right=ADMINISTRATOR,
    http="DELETE /api/user-limits/{user}/{limit}",
    said='the limit of user "{user}" was removed',
)
async def clear_user_limits(
    parts: NodeParts, user: str, limit: Literal["max-connections", "max-channels", "all"]
) -> Outcome:
    """Remove one of a user's limits, or all of them.

    Examples:
      leveret ctl clear_user_limits till max-channels
      leveret ctl clear_user_limits till all
    """
    names = USER_LIMITS if limit == "all" else (limit,)
    return await _change_user(parts, user, dict.fromkeys(names, NO_LIMIT))


async def _change_user(parts: NodeParts, user: str, limits: Mapping[str, int]) -> Outcome:
    done = await change(
        parts,
        PutUser(
            user,
            None,
            (),
            "limits",
            limits.get("max-connections"),
            limits.get("max-channels"),
        ),
    )
    return Outcome(outcome="exists" if done.outcome == "exists" else "changed")


@operation(right=MANAGEMENT)
async def list_user_limits(
    parts: NodeParts, user: Annotated[str | None, Option("Only this user.", metavar="USER")] = None
) -> list[UserLimitsSeen]:
    """List the limits of users.

    Examples:
      leveret ctl list_user_limits
      leveret ctl list_user_limits --user till
    """
    model = await fresh_with(parts, user=user)
    seen = [
        UserLimitsSeen(user=who.name, limits=limits_of_user(who))
        for who in sorted(model.users(), key=lambda who: who.name)
        if user in (None, who.name)
    ]
    return [one for one in seen if one.limits]


@list_user_limits.route("GET /api/user-limits", "GET /api/user-limits/{user}")
async def list_limits_of_users(_: Call, reply: list[UserLimitsSeen]) -> object:
    """List the limits of users."""
    return Rows(reply, lambda row: {"user": row.user, "value": row.limits})


@list_user_limits.command()
def _print_user_limits(target: Terminal, reply: list[UserLimitsSeen]) -> None:
    rows = [{"user": one.user, "limits": json.dumps(one.limits)} for one in reply]
    target.show(rows, ("user", "limits"))


def _checked(limits: Mapping[str, int], known: Collection[str]) -> dict[str, int]:
    """Return the limits, with every number below zero as `NO_LIMIT`.

    Raises:
        ControlError: there is no limit of such a name.
    """
    for name in limits:
        if name not in known:
            raise ControlError(
                "refused",
                f"unknown limit {name!r}",
                remedy=f"the limits are: {', '.join(known)}",
            )
    return {name: limit_of(most) for name, most in limits.items()}
