"""Checks passwords with an LDAP bind, and grants permissions by groups or by queries."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

from leveret.broker.access import LoginRefused
from leveret.broker.outside_users import Grant, LoginAttempt, Question
from leveret.node.auth_rules.ldap_names import fill_pattern, name_variables, normalize_dn
from leveret.node.auth_rules.ldap_queries import Scope, decide, parse_query, parse_tag_queries
from leveret.node.auth_rules.scopes import ScopeRules
from leveret.node.configuration.auth_sections import AuthSection, LdapSection
from leveret.node.configuration.text_files import read_secret

from .ldap_connection import LdapConnection, connect
from .remote import ProviderError, RemoteBackend


class LdapBackend(RemoteBackend):
    """The back end `ldap`. Each request has its own connection, so none can go stale."""

    name = "ldap"

    def __init__(self, settings: LdapSection, auth: AuthSection, cache_key: bytes) -> None:
        super().__init__(settings, auth, cache_key)
        self._settings = settings
        self._tls = settings.make_tls_context()
        self._servers = list(settings.servers)
        self._tag_queries = parse_tag_queries(settings.tag_queries)
        self._resource_query = parse_query(settings.resource_access_query)
        self._other_queries = {
            "vhost": parse_query(settings.vhost_access_query),
            "topic": parse_query(settings.topic_access_query),
        }
        path = settings.bind_password_file
        self._bind_password = settings.bind_password or (read_secret(path) if path else "")

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[LdapConnection]:
        start_tls, timeout_s = self._settings.start_tls, self._settings.timeout_s
        async with connect(
            list(self._servers), self._tls, start_tls=start_tls, timeout_s=timeout_s
        ) as connection:
            # Prefer a server that works. One that accepts connections but fails goes last.
            is_working = False
            try:
                yield connection
                is_working = True
            except LoginRefused:
                is_working = True
                raise
            finally:
                self._servers.sort(key=lambda url: (url == connection.url) != is_working)

    async def _request_login(self, attempt: LoginAttempt) -> Grant:
        name, password = attempt.name, None
        if attempt.password is not None:
            password = attempt.password.decode(errors="replace")
            # A server takes a bind without a password for an anonymous one, and accepts it.
            if not password or "\0" in password or password.encode() != attempt.password:
                raise _invalid_credentials(name)
        async with self._connect() as connection:
            user_dn = await self._identify(connection, name, password)
            if self._settings.has_queries:
                return await self._grant_by_queries(connection, name, user_dn, password)
            groups = await self._groups_of(connection, name, user_dn)
        scopes = [*self._settings.user_scopes]
        for group, granted in self._settings.group_scopes:
            scopes += granted.split() if normalize_dn(group) in groups else ()
        rules = ScopeRules(scopes, {"username": name})
        return Grant(name, rules.tags, rules)

    async def _grant_by_queries(
        self, connection: LdapConnection, name: str, user_dn: str, password: str | None
    ) -> Grant:
        async def get_connection() -> LdapConnection:
            return connection

        credentials = None
        if password is not None and self._settings.searches_as_user:
            credentials = self._own_bind_name(name), password
        rules = _QueryRules(self, name, user_dn, credentials)
        scope = self._scope(get_connection, rules, {})
        tags = [tag for tag, query in self._tag_queries if await decide(query, scope)]
        return Grant(name, tuple(tags), rules)

    async def run_query(self, user: _QueryRules, question: Question) -> bool:
        """Return whether the query for a kind of question allows it."""
        variables = {"vhost": question.vhost}
        if question.kind != "vhost":
            variables |= {"resource": question.kind, "name": question.name}
            variables |= {"permission": question.right, "routing_key": question.routing_key}
        if question.client_id is not None:
            variables["client_id"] = question.client_id
        opened: list[LdapConnection] = []

        async def get_connection() -> LdapConnection:
            if not opened:
                opened.append(await stack.enter_async_context(self._connect()))
                if user.credentials is None:
                    await self._bind_for_searches(opened[0])
                elif not await opened[0].bind(*user.credentials):
                    raise ProviderError(f"the password of user '{user.name}' is no longer valid")
            return opened[0]

        query = self._other_queries.get(question.kind, self._resource_query)
        try:
            async with AsyncExitStack() as stack:
                return await decide(query, self._scope(get_connection, user, variables))
        except UnicodeEncodeError:
            return False  # A name that isn't valid UTF-8 can't be sent to the server.

    def _scope(
        self,
        get_connection: Callable[[], Awaitable[LdapConnection]],
        user: _QueryRules,
        variables: dict[str, str],
    ) -> Scope:
        variables = variables | name_variables(user.name) | {"user_dn": user.user_dn}
        base = self._settings.nested_groups_base or self._settings.user_base
        return Scope(get_connection, variables, base)

    def _own_bind_name(self, name: str) -> str:
        return fill_pattern(
            self._settings.user_bind_pattern or self._settings.user_dn_pattern, name
        )

    async def _identify(self, connection: LdapConnection, name: str, password: str | None) -> str:
        """Return the user's DN, and leave the connection bound for searches."""
        settings = self._settings
        user_dn = fill_pattern(settings.user_dn_pattern, name)
        is_searched_first = bool(settings.user_attribute) and not settings.searches_as_user
        if is_searched_first or password is None:
            await self._bind_for_searches(connection)
        if is_searched_first:
            user_dn = await self._find_user(connection, name)
        if password is not None:
            bind_name = user_dn if is_searched_first else self._own_bind_name(name)
            if not await connection.bind(bind_name, password):
                raise _invalid_credentials(name)
            if not settings.searches_as_user:
                await self._bind_for_searches(connection)
        if settings.user_attribute and not is_searched_first:
            user_dn = await self._find_user(connection, name)
        if password is None and not await connection.read(user_dn, "objectClass"):
            raise _invalid_credentials(name)
        return user_dn

    async def _bind_for_searches(self, connection: LdapConnection) -> None:
        """Bind as the service account. Without one, the connection is anonymous."""
        bind_dn = self._settings.bind_dn
        if bind_dn and not await connection.bind(bind_dn, self._bind_password):
            raise ProviderError("the server refuses ldap.bind_dn with ldap.bind_password")
        if self._settings.search_anonymously and not await connection.bind("", ""):
            raise ProviderError("the server refuses an anonymous bind; set ldap.bind_dn")

    async def _find_user(self, connection: LdapConnection, name: str) -> str:
        settings = self._settings
        # As in RabbitMQ, the pattern gives the value to search for, unless it is a DN.
        is_dn = "=" in settings.user_dn_pattern
        value = name if is_dn else fill_pattern(settings.user_dn_pattern, name)
        found = await connection.find(settings.user_base, settings.user_attribute, value)
        if len(found) > 1:
            raise LoginRefused(f"user '{name}' - {len(found)} entries have this name")
        if not found or not found[0]:
            raise _invalid_credentials(name)
        return found[0]

    async def _groups_of(self, connection: LdapConnection, name: str, user_dn: str) -> set[str]:
        """Return the normalized DNs of the user's groups, as far as they matter."""
        settings, attribute = self._settings, self._settings.member_attribute
        member = name if attribute.lower() == "memberuid" else user_dn
        groups = set()
        if settings.nested_groups_base and settings.group_scopes:
            groups = await connection.nested_groups(settings.nested_groups_base, attribute, member)
        for group, _ in settings.group_scopes:
            if normalize_dn(group) not in groups and await connection.has_value(
                group, attribute, member
            ):
                groups.add(normalize_dn(group))
        return groups


@dataclass(frozen=True)
class _QueryRules:
    """A user whose permissions RabbitMQ's queries decide.

    credentials: the user's own name and password, if there is no service account.
    """

    backend: LdapBackend
    name: str
    user_dn: str
    credentials: tuple[str, str] | None = field(repr=False)
    asks_server = True

    def known_answer(self, question: Question) -> bool | None:
        return self.backend.cached_permission((self, question))

    async def ask(self, question: Question) -> bool:
        return await self.backend.check_permission(
            (self, question), lambda: self.backend.run_query(self, question)
        )


def _invalid_credentials(name: str) -> LoginRefused:
    return LoginRefused(f"user '{name}' - invalid credentials")
