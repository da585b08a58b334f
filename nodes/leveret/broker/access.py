"""Who may log in, and who may do what with which resource.

Everything is checked against the catalog's applied model, so a change counts as soon as this node
has applied it; what is remembered only saves the work of hashing and compiling.
Error texts are RabbitMQ's, because client suites match on them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import ClassVar, Final, Literal, Protocol, TypeVar

import trio

from leveret.broker.passwords import (
    SALT_BYTES,
    Hasher,
    hash_password,
    hash_slowly,
    hasher_for,
    needs_rehash,
    verify_password,
)
from leveret.broker.patterns import Pattern
from leveret.catalog import Catalog, CatalogTimeout, ChangeRefused
from leveret.catalog.commands import RehashPassword
from leveret.catalog.model import Model, PasswordHash, Permission, TopicPermission, User

from .password_checks import HASHING_MAX, PasswordChecks

K = TypeVar("K")
P = TypeVar("P")
T = TypeVar("T")

Right = Literal["configure", "write", "read"]
TopicRight = Literal["write", "read"]
ResourceKind = Literal["queue", "exchange"]

PERMISSIONS_MAX: Final = 1024
"""Compiled permissions of each kind; at the limit the oldest is compiled again."""
NAMES_MAX: Final = 4096
"""Answers remembered for each compiled permission; at the limit it forgets all of them."""


REHASH_WITHIN_S: Final = 1.0
REHASH_EVERY_S: Final = 60.0
"""How long a login waits for its new hash to be stored, and how often that is tried."""
REHASH_WAITING_MAX: Final = 20
"""Logins that wait for a new hash; each takes some 50 ms."""

CLIENT_ID: Final = "{client_id}"
"""Stands for the client identifier of an MQTT client in the patterns of topic permissions."""


class InThread(Protocol):
    """Runs work that takes long and needs no GIL away from the loop.

    Cancelled, it leaves the thread to end by itself, and the limiter's place with it.
    """

    async def __call__(
        self, work: Callable[[], T], /, *, limiter: trio.CapacityLimiter | None = None
    ) -> T:
        """Return what `work` returns; a checkpoint."""
        ...


class AccessError(Exception):
    """Base of the refusals. The text goes to the client but for `LoginRefused`."""

    reply_code: ClassVar[int]


class LoginRefused(AccessError):
    """The credentials do not open the broker; the text is for the log, never for the client."""

    reply_code = 403


class VirtualHostRefused(AccessError):
    """The user may not open the virtual host, or it is missing: closes the connection."""

    reply_code = 530


class ResourceRefused(AccessError):
    """The user may not do that with the resource: closes the channel."""

    reply_code = 403


def check_pattern(pattern: str) -> None:
    """Accept or refuse the regular expression of a permission.

    Raises:
        ValueError: it is none; the text says why.
    """
    _compile(pattern)


class Access:
    """Decides for one node; lives on the loop."""

    def __init__(
        self,
        model: Model,
        *,
        cache_key: bytes,
        in_thread: InThread,
        hash_password: Hasher = hash_password,
        catalog: Catalog | None = None,
        loopback_only_users: bool = True,
    ) -> None:
        """Decide by `model`.

        cache_key: 32 random bytes, new at each start; see `PasswordChecks`.
        in_thread: where passwords are hashed.
        hash_password: makes the records of new passwords.
        catalog: stores passwords that are hashed again at a login; None: none are.
        loopback_only_users: False lets users marked loopback-only in from anywhere.
        """
        self._model = model
        self._in_thread = in_thread
        self.hash_password = hash_password
        self._catalog = catalog
        self._rehashed_s: dict[str, float] = {}
        """When the node last tried to replace a user's hash."""
        self._keeps_loopback = loopback_only_users
        self._checks = PasswordChecks(model, secret=cache_key, verify=self._verify)
        self._limiter = trio.CapacityLimiter(HASHING_MAX)
        self._new_passwords = trio.CapacityLimiter(1)  # 16 times slower: no log-in waits for them
        self._rules: dict[tuple[str, str], _Rules] = {}
        self._topic_rules: dict[tuple[str, str, str, str | None], _Rules] = {}

    async def new_password(
        self, password: bytes, salt: bytes, tags: Iterable[str] = ()
    ) -> PasswordHash:
        """Return the record of a password, hashed in a thread; a checkpoint.

        salt: 16 random bytes, fresh for each password. tags: those of its user.
        """
        return await self._in_thread(
            partial(hasher_for(tags, self.hash_password), password, salt),
            limiter=self._new_passwords,
        )

    async def authenticate(
        self, name: str, password: bytes, *, is_loopback: bool, address: str = ""
    ) -> User:
        """Return the user who has this name and password; a checkpoint if it must hash.

        is_loopback: whether the client's address is one of the node's own machine.
        address: the client's, by which guesses are counted.
        Cancelled, it leaves the hashing thread to end by itself.

        Raises:
            LoginRefused: the text says why, for the log.
        """
        while True:
            record = self._record(name)
            is_right = await self._checks.is_right(record, password, name=name, address=address)
            if not is_right or record is None:
                raise LoginRefused(f"user '{name}' - invalid credentials")
            if self._record(name) == record:  # otherwise it has changed while it was compared
                user = self.identify(name, is_loopback=is_loopback)
                if not await self._rehash(user, record, password):
                    return user

    def _record(self, name: str) -> PasswordHash | None:
        user = self._model.user(name)
        return None if user is None else user.password

    async def _rehash(self, user: User, record: PasswordHash, password: bytes) -> bool:
        """Remove a quick digest that the user must not have; return whether that was tried."""
        if self._catalog is None or not needs_rehash(record, user.tags, self.hash_password):
            return False
        if RehashPassword(user.name, record, record).needs > self._model.format:
            return False
        now_s = trio.current_time()
        self._rehashed_s = {
            name: at_s for name, at_s in self._rehashed_s.items() if at_s > now_s - REHASH_EVERY_S
        }
        # If very many users log in at once, some keep their hashes until their next login.
        is_busy = self._new_passwords.statistics().tasks_waiting >= REHASH_WAITING_MAX
        if is_busy or user.name in self._rehashed_s:
            return False
        self._rehashed_s[user.name] = now_s
        # With the same salt, nodes that do this at the same time get the same record.
        work = partial(hash_slowly, password, record.salt[:SALT_BYTES])
        slow = await self._in_thread(work, limiter=self._new_passwords)
        with suppress(CatalogTimeout, ChangeRefused):
            await self._catalog.change(RehashPassword(user.name, record, slow), REHASH_WITHIN_S)
        return True

    def identify(self, name: str, *, is_loopback: bool) -> User:
        """Return the user of a client that has proved by other means to have this name.

        Raises:
            LoginRefused: the text says why, for the log.
        """
        user = self._model.user(name)
        if user is None:
            raise LoginRefused(f"user '{name}' - invalid credentials")
        if user.loopback_only and self._keeps_loopback and not is_loopback:
            raise LoginRefused(f"user '{name}' can only connect via localhost")
        return user

    def check_vhost(self, user: str, vhost: str) -> None:
        """Let `user` open `vhost`.

        Raises:
            VirtualHostRefused: it is missing, or the user has no permission in it.
        """
        if self._model.vhost(vhost) is None:
            raise VirtualHostRefused(f"vhost {vhost} not found")
        if self._model.permission(user, vhost) is None:
            raise VirtualHostRefused(f"access to vhost '{vhost}' refused for user '{user}'")

    def check(self, user: str, vhost: str, kind: ResourceKind, name: str, right: Right) -> None:
        """Let `user` use the queue or exchange `name` in the way of `right`.

        Raises:
            ResourceRefused: the user's permission does not match the name.
        """
        if kind == "exchange" and name == "":
            name = "amq.default"
        permission = self._model.permission(user, vhost)
        if permission is None or not self._compiled(permission).allow(right, name):
            raise ResourceRefused(
                f"access to {kind} '{name}' in vhost '{vhost}' refused for user '{user}'"
            )

    def check_topic(
        self,
        user: str,
        vhost: str,
        exchange: str,
        routing_key: str,
        right: TopicRight,
        *,
        client_id: str | None = None,
    ) -> None:
        """Let `user` use a routing key with a topic exchange; for others there is no such rule.

        client_id: that of an MQTT client.

        Raises:
            ResourceRefused: the user's topic permission for the exchange does not match the key.
        """
        permission = self._model.topic_permission(user, vhost, exchange)
        if permission is None:
            return
        if CLIENT_ID not in permission.write + permission.read:
            client_id = None  # so that all clients share the rules
        key = user, vhost, exchange, client_id
        compiled = partial(_rules_of_topics, client_id=client_id)
        rules = _remembered(self._topic_rules, key, permission, compiled)
        if not rules.allow(right, routing_key):
            raise ResourceRefused(
                f"{right} access to topic '{routing_key}' in exchange '{exchange}' "
                f"in vhost '{vhost}' refused for user '{user}'"
            )

    async def _verify(self, record: PasswordHash, password: bytes) -> bool:
        return await self._in_thread(
            partial(verify_password, record, password), limiter=self._limiter
        )

    def _compiled(self, permission: Permission) -> _Rules:
        key = (permission.user, permission.vhost)
        return _remembered(self._rules, key, permission, _rules_of_names)


class _Rules:
    """A permission with its expressions compiled and its answers remembered."""

    def __init__(self, permission: object, patterns: Mapping[Right, str]) -> None:
        self.permission = permission
        self._patterns = {right: _compile_or_none(text) for right, text in patterns.items()}
        self._answers: dict[tuple[Right, str], bool] = {}

    def allow(self, right: Right, name: str) -> bool:
        answer = self._answers.get((right, name))
        if answer is None:
            if len(self._answers) >= NAMES_MAX:
                self._answers.clear()
            pattern = self._patterns[right]
            answer = pattern is not None and pattern.is_in(name)
            self._answers[right, name] = answer
        return answer


def _rules_of_names(permission: Permission) -> _Rules:
    return _Rules(
        permission,
        {
            "configure": permission.configure,
            "write": permission.write,
            "read": permission.read,
        },
    )


def _rules_of_topics(permission: TopicPermission, *, client_id: str | None) -> _Rules:
    def expanded(pattern: str) -> str:
        # RabbitMQ puts the names in as they are; escaped, a user cannot choose a name that is an
        # expression for the keys of others.
        if client_id is not None:
            pattern = pattern.replace(CLIENT_ID, re.escape(client_id))
        pattern = pattern.replace("{username}", re.escape(permission.user))
        return pattern.replace("{vhost}", re.escape(permission.vhost))

    return _Rules(
        permission, {"write": expanded(permission.write), "read": expanded(permission.read)}
    )


def _remembered(
    table: dict[K, _Rules], key: K, permission: P, compiled: Callable[[P], _Rules]
) -> _Rules:
    """Return the rules of `permission`, compiled anew if it is not the one of which they are."""
    rules = table.get(key)
    if rules is None or rules.permission is not permission:
        table.pop(key, None)
        if len(table) >= PERMISSIONS_MAX:
            del table[next(iter(table))]
        rules = table[key] = compiled(permission)
    return rules


def _compile(pattern: str) -> Pattern:
    try:
        # RabbitMQ: the empty expression matches the empty name only, not everything.
        return Pattern(pattern or "^$")
    except ValueError as error:
        reason, position = error.args
        raise ValueError(
            f"not a regular expression: {pattern!r}: {reason} at character {position}"
        ) from None


def _compile_or_none(pattern: str) -> Pattern | None:
    """Return the expression, or None, which allows nothing, if it is none."""
    try:
        return _compile(pattern)
    except ValueError:
        return None
