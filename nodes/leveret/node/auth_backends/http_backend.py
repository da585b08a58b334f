"""Asks a web service about logins and permissions, like `rabbitmq_auth_backend_http`."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass

from leveret.broker.access import LoginRefused
from leveret.broker.outside_users import Grant, LoginAttempt, Question
from leveret.node.configuration.auth_sections import AuthSection, HttpBackendSection

from .remote import ProviderError, RemoteBackend
from .web import WebClient, with_query


class HttpBackend(RemoteBackend):
    """The back end `http`."""

    name = "http"

    def __init__(self, settings: HttpBackendSection, auth: AuthSection, cache_key: bytes) -> None:
        super().__init__(settings, auth, cache_key)
        self._settings = settings
        self._client = WebClient(settings)

    def _login_context(self, attempt: LoginAttempt) -> Hashable:
        return attempt.address, attempt.vhost, attempt.client_id

    async def _request_login(self, attempt: LoginAttempt) -> Grant:
        fields = {
            "username": attempt.name,
            "password": attempt.password,
            "vhost": attempt.vhost,
            "client_id": attempt.client_id,
        }
        tags = await self._request(self._settings.user_url, fields)
        if tags is None:
            raise LoginRefused(f"user '{attempt.name}' - denied by the HTTP service")
        rules = _HttpRules(self, attempt.name, " ".join(tags), attempt.address, attempt.client_id)
        return Grant(attempt.name, tuple(tags), rules)

    async def request_permission(self, user: _HttpRules, question: Question) -> bool:
        """Ask the service whether a user has a permission."""
        url = self._settings.resource_url
        fields = {"username": user.name, "vhost": question.vhost}
        if question.kind == "vhost":
            url, fields["ip"] = self._settings.vhost_url, user.address
        else:
            fields |= {"resource": question.kind, "name": question.name}
            fields["permission"] = question.right
        fields["tags"] = user.tags
        client_id = user.client_id if question.client_id is None else question.client_id
        id_field = "client_id"
        if question.kind == "topic":
            url, id_field = self._settings.topic_url, "variable_map.client_id"
            fields["routing_key"] = question.routing_key
            fields |= {"variable_map.username": user.name, "variable_map.vhost": question.vhost}
        if not url:
            raise ProviderError(f"auth_http has no URL for checks of the kind '{question.kind}'")
        return await self._request(url, {**fields, id_field: client_id}) is not None

    async def _request(self, url: str, given: Mapping[str, str | bytes | None]) -> list[str] | None:
        """Return the words after `allow`, or None for `deny`."""
        fields = {name: value for name, value in given.items() if value is not None}
        if self._settings.method == "post":
            response = await self._client.request(url, fields)
        else:
            response = await self._client.request(with_query(url, fields))
        if response.status not in {200, 201}:
            raise ProviderError(f"the HTTP service answered with status {response.status}")
        match response.body.decode("utf-8-sig", "replace").lower().split():
            case ["allow", *tags]:
                return tags
            case ["deny", *_]:
                return None
        raise ProviderError("the HTTP service's answer begins with neither `allow` nor `deny`")


@dataclass(frozen=True)
class _HttpRules:
    """Everything that the service is told about a user. Equal users share cached answers."""

    backend: HttpBackend
    name: str
    tags: str
    address: str
    client_id: str | None
    asks_server = True

    def known_answer(self, question: Question) -> bool | None:
        return self.backend.cached_permission((self, question))

    async def ask(self, question: Question) -> bool:
        return await self.backend.check_permission(
            (self, question), lambda: self.backend.request_permission(self, question)
        )
