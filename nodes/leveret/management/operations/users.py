"""Users and their permissions: who may log in, and what they may do."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Callable
from functools import partial
from typing import Annotated, Final, Literal

import msgspec
from msgspec.structs import asdict

from leveret.broker.access import AccessError, LoginRefused, check_pattern
from leveret.catalog.commands import ClearPermission, DeleteUser, PutUser, SetPermission
from leveret.catalog.model import PasswordHash, Permission
from leveret.node.definitions.contents import Start, UserDefinition
from leveret.node.definitions.exporting import exported_users

from .changes import Outcome, change, changed, fresh, fresh_with, no_user
from .controls import ControlError
from .http_call import Call, unless_gone
from .operation import Secret, Terminal, VirtualHost, Where, operation
from .parts import NodeParts
from .rights import ADMINISTRATOR
from .rows import Rows, Shown, one_of

SUBJECT: Final = "Users and permissions"
SALT_BYTES: Final = 16
NewPassword = Annotated[str, Secret(is_new=True)]


class UserSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A user as it is shown."""

    user: str
    tags: list[str]


class PermissionSeen(msgspec.Struct, frozen=True, kw_only=True):
    """What a user may do in a virtual host."""

    user: str
    vhost: str
    configure: str
    write: str
    read: str


def check_patterns(*patterns: str) -> None:
    """Accept or refuse the regular expressions of a permission.

    Raises:
        ControlError: one of them is none.
    """
    for pattern in patterns:
        try:
            check_pattern(pattern)
        except ValueError as error:
            raise ControlError(
                "refused",
                str(error),
                remedy=(
                    "write a regular expression in PCRE syntax, as in RabbitMQ. For example, '.*' "
                    "matches all names, and '' matches none"
                ),
            ) from None


@operation(
    right=ADMINISTRATOR,
    said='user "{user}" was added; to give it access to a virtual host, run:'
    " leveret ctl set_permissions -p / {user} '.*' '.*' '.*'",
)
async def add_user(parts: NodeParts, user: str, password: NewPassword) -> Outcome:
    """Add USER, without any permissions.

    If you do not give a PASSWORD, the command asks for it, or reads it from the standard
    input. That is safer, because other users of the machine can see the arguments of a
    command.

    Examples:
      leveret ctl add_user ada
      pass show ada | leveret ctl add_user ada
    """
    if not user:
        raise ControlError("refused", "a user needs a name")
    hashed = await _hashed(parts, password)
    done = await change(parts, PutUser(user, hashed, (), "new"))
    if done.outcome == "exists":
        raise ControlError(
            "refused",
            f'user "{user}" already exists',
            remedy="change its password with `leveret ctl change_password`",
        )
    return Outcome(outcome="created")


@operation(right=ADMINISTRATOR, http="PUT /api/users/{user}")
async def put_user(
    parts: NodeParts,
    user: str,
    tags: str | list[str] | None = None,
    password: str | None = None,
    password_hash: str | None = None,
    hashing_algorithm: str | None = None,
) -> Outcome:
    """Add or replace a user. To allow logins, give a password or a password hash."""
    if tags is None:
        raise ControlError("refused", "tags_not_present")
    given = UserDefinition(user, password, password_hash, hashing_algorithm, tags)
    start = Start(parts.identity.node, parts.identity.boot, parts.access.hash_password)
    try:
        command = await parts.in_thread(partial(given.command, start))
        # Unlike definitions, this keeps the limits.
        command = msgspec.structs.replace(command, connections_max=None, channels_max=None)
        done = await change(parts, command)
    except ValueError as error:
        raise ControlError("refused", f"{given.title}: {error}") from None
    except ControlError as error:
        raise ControlError(error.kind, f"{given.title}: {error}") from None
    return Outcome(outcome="created" if done.outcome == "created" else "changed")


@operation(right=ADMINISTRATOR, http="GET /api/auth/hash_password/{password}")
async def hash_password(parts: NodeParts, password: str) -> dict[str, str]:
    """Hash a password, for the field `password_hash` of a user."""
    salt = parts.random_bytes(4)
    digest = hashlib.sha256(salt + password.encode()).digest()
    return {"ok": base64.b64encode(salt + digest).decode()}


@operation(right=ADMINISTRATOR, http="DELETE /api/users/{user}", said='user "{user}" is deleted')
async def delete_user(parts: NodeParts, user: str) -> Outcome:
    """Delete USER and this user's permissions.

    Connections of this user are closed.

    Examples:
      leveret ctl delete_user ada
    """
    done = await change(parts, DeleteUser(user))
    if done.outcome == "absent":
        raise no_user(user)
    return Outcome(outcome="deleted")


@delete_user.route("POST /api/users/bulk-delete")
async def delete_users(call: Call) -> None:
    """Delete several users. Request fields: `users`, a list of names."""
    for user in (await call.body(dict[str, list[str]])).get("users", []):
        with unless_gone():
            await call.ask(delete_user, user=user)


@operation(right=ADMINISTRATOR, said='the password of user "{user}" was changed')
async def change_password(parts: NodeParts, user: str, password: NewPassword) -> Outcome:
    """Change the password of USER.

    Open connections stay open. If you do not give a PASSWORD, the command asks for it, or
    reads it from the standard input.

    Examples:
      leveret ctl change_password guest
      openssl rand -base64 24 | tee secret | leveret ctl change_password ada
    """
    known = parts.catalog.model.user(user)
    hashed = await _hashed(parts, password, () if known is None else known.tags)
    await change(parts, PutUser(user, hashed, (), "password"))
    return Outcome(outcome="changed")


@operation(right=ADMINISTRATOR, said='user "{user}" has no password')
async def clear_password(parts: NodeParts, user: str) -> Outcome:
    """Delete the password of USER.

    After that, USER can only log in with a client certificate.

    Examples:
      leveret ctl clear_password ada
    """
    await change(parts, PutUser(user, None, (), "password"))
    return Outcome(outcome="changed")


@operation()
async def authenticate_user(
    parts: NodeParts, user: str, password: Annotated[str, Secret(is_new=False)]
) -> None:
    """Check the password of USER.

    The exit code is 6 if it is wrong. If you do not give a PASSWORD, the command asks for it,
    or reads it from the standard input.

    Examples:
      leveret ctl authenticate_user ada
    """
    await fresh(parts)
    try:
        await parts.access.authenticate(user, password.encode(), is_loopback=True)
    except LoginRefused:
        raise ControlError(
            "refused",
            f'user "{user}" does not exist, or the password is wrong',
            remedy="see `leveret ctl list_users`",
        ) from None


@authenticate_user.command()
def _print_authenticated(target: Terminal, reply: None, user: str) -> None:  # noqa: ARG001 - naming it runs the operation
    target.say({"outcome": "authenticated"}, f'the password of user "{user}" is correct')


@operation(right=ADMINISTRATOR, said='user "{user}" has the tags [{tags}]')
async def set_user_tags(parts: NodeParts, user: str, tags: list[str]) -> Outcome:
    """Replace the TAGS of USER.

    The tags are administrator, monitoring, policymaker, management and impersonator. They open
    the management page and its API, and have no effect on AMQP.

    Examples:
      leveret ctl set_user_tags ada administrator
      leveret ctl set_user_tags ada
    """
    unique = tuple(dict.fromkeys(tags))
    await change(parts, PutUser(user, None, unique, "tags"))
    return Outcome(outcome="changed")


@operation(right=ADMINISTRATOR, columns=("user", "tags"))
async def list_users(parts: NodeParts) -> list[UserSeen]:
    """List users and their tags.

    Examples:
      leveret ctl list_users
      leveret ctl list_users --json
    """
    model = await fresh(parts)
    return sorted(
        (UserSeen(user=user.name, tags=list(user.tags)) for user in model.users()),
        key=lambda seen: seen.user,
    )


@operation(right=ADMINISTRATOR, http=("GET /api/users", "GET /api/users/{user}"))
async def describe_users(parts: NodeParts) -> list[dict[str, object]]:
    """List users with their tags and limits, and the hashes of their passwords."""
    return exported_users(await fresh(parts))


@describe_users.route("GET /api/users/without-permissions")
async def list_without_permissions(call: Call, reply: list[Shown]) -> object:
    """List the users who cannot use any virtual host."""
    allowed = {one.user for one in await call.ask(list_permissions)}
    return Rows([one for one in reply if one["name"] not in allowed])


@operation(
    right=ADMINISTRATOR,
    http="PUT /api/permissions/{vhost}/{user}",
    said='user "{user}" has these permissions in virtual host "{vhost}"',
)
async def set_permissions(
    parts: NodeParts, user: str, vhost: VirtualHost, configure: str, write: str, read: str
) -> Outcome:
    """Set what USER can do in a virtual host.

    CONFIGURE, WRITE and READ are regular expressions for the names of queues and exchanges.
    They match anywhere in a name, unless they contain ^ and $. An empty one matches nothing.
    The change applies to open channels, too.

    Examples:
      leveret ctl set_permissions -p / ada '.*' '.*' '.*'
      leveret ctl set_permissions -p shop till '' '^sales$' ''
    """
    check_patterns(configure, write, read)
    return changed(await change(parts, SetPermission(user, vhost, configure, write, read)))


@operation(right=ADMINISTRATOR, said='user "{user}" has no permissions in virtual host "{vhost}"')
async def clear_permissions(parts: NodeParts, user: str, vhost: VirtualHost) -> Outcome:
    """Remove all permissions of USER in a virtual host.

    Examples:
      leveret ctl clear_permissions -p shop till
    """
    await fresh_with(parts, user=user, vhost=vhost)
    done = await change(parts, ClearPermission(user, vhost))
    return Outcome(outcome="exists" if done.outcome == "absent" else "deleted")


@clear_permissions.route("DELETE /api/permissions/{vhost}/{user}")
async def delete_permission(call: Call, vhost: str, user: str) -> None:
    """Remove all permissions of a user in a virtual host."""
    one_of(await call.ask(list_permissions, vhost=vhost), user)
    await call.ask(clear_permissions, user=user, vhost=vhost)


@operation(
    right=ADMINISTRATOR,
    http=(
        "GET /api/permissions",
        "GET /api/vhosts/{vhost}/permissions",
        "GET /api/permissions/{vhost}/{user}",
    ),
    columns=("user", "configure", "write", "read"),
)
async def list_permissions(parts: NodeParts, vhost: Where = None) -> list[PermissionSeen]:
    """List the users' permissions.

    Examples:
      leveret ctl list_permissions -p shop
    """
    await fresh_with(parts, vhost=vhost)
    return _seen(parts, lambda permission: vhost in {None, permission.vhost})


@operation(right=ADMINISTRATOR, columns=("vhost", "configure", "write", "read"))
async def list_user_permissions(parts: NodeParts, user: str) -> list[PermissionSeen]:
    """List the permissions of USER.

    Examples:
      leveret ctl list_user_permissions ada
    """
    await fresh_with(parts, user=user)
    return _seen(parts, lambda permission: permission.user == user)


@list_user_permissions.route("GET /api/users/{user}/permissions")
async def list_permissions_of_user(call: Call, user: str) -> object:
    """List the permissions of a user."""
    one_of(await call.ask(describe_users), user)
    return Rows(await call.ask(list_user_permissions, user=user))


def _seen(parts: NodeParts, is_asked: Callable[[Permission], bool]) -> list[PermissionSeen]:
    return sorted(
        (
            PermissionSeen(**asdict(permission))
            for permission in parts.catalog.model.permissions()
            if is_asked(permission)
        ),
        key=lambda seen: (seen.user, seen.vhost),
    )


async def _hashed(parts: NodeParts, password: str, tags: tuple[str, ...] = ()) -> PasswordHash:
    if not password:
        raise ControlError(
            "refused",
            "the password must not be empty",
            remedy=(
                "choose a password. To let the user log in only with a client certificate, see"
                " `leveret ctl clear_password`"
            ),
        )
    return await parts.access.new_password(password.encode(), parts.random_bytes(SALT_BYTES), tags)


class PermissionAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """Whether it may, and why; of a refusal the words that its program would read."""

    is_allowed: bool
    reason: str


@operation(name="test_permission", right=ADMINISTRATOR, http="GET /api/users/{user}/access/{vhost}")
async def permission_test(
    parts: NodeParts,
    vhost: str,
    user: str,
    right: Literal["configure", "write", "read"],
    kind: Literal["queue", "exchange"],
    name: str = "",
    routing_key: str | None = None,
) -> PermissionAnswer:
    """Show whether a user may access a queue or an exchange, and why.
    Set `right` to the permission that you want to check: `configure`, `write` or `read`.

    With a routing key, it also checks the topic permissions.
    """  # noqa: D205 - the reference shows only the first paragraph
    model = await fresh_with(parts, vhost=vhost)
    if model.user(user) is None:
        raise ControlError(
            "not_found",
            f'user "{user}" does not exist',
            remedy="see `leveret ctl list_users`",
        )
    access = parts.access
    try:
        access.check_vhost(user, vhost)
        access.check(user, vhost, kind, name, right)
        exchange = model.exchange(vhost, name) if kind == "exchange" else None
        if (
            routing_key is not None
            and right != "configure"
            and exchange is not None
            and exchange.type == "topic"
        ):
            access.check_topic(user, vhost, name, routing_key, right)
    except AccessError as error:
        return PermissionAnswer(is_allowed=False, reason=str(error))
    permission = model.permission(user, vhost)
    assert permission is not None, "it has just been allowed"
    reason = f"the permission to {right} is {getattr(permission, right)}"
    return PermissionAnswer(is_allowed=True, reason=reason)
