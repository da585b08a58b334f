"""Who calls: by name and password with each call, or once, by a cookie that browsers keep.

A session's cookie names its user and its end, sealed with a key of the cluster's, so that every
node knows it and none has to remember it. It ends with its time, the password or the user, and by a
log-out, which the catalog remembers for as long as the cookie would be good. A call that changes
something must carry the session's token besides, which no other site can read.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import msgspec
import trio
from starlette.requests import HTTPConnection, Request
from starlette.responses import Response

from leveret.broker.access import LoginRefused
from leveret.broker.password_checks import Guesses
from leveret.catalog.commands import ClearParameter, SetParameter
from leveret.catalog.model import Model, User
from leveret.management.operations.changes import change_all
from leveret.management.operations.controls import Asker, ControlError
from leveret.management.operations.http_call import CallError, bad_request, read_body
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.rights import check_tag
from leveret.node.definitions.policies import ENDED_SESSION
from leveret.transport.listener import is_loopback

from .responses import answer_json
from .visits import visit_of

COOKIE: Final = "leveret_session"
TOKEN_HEADER: Final = "x-csrf-token"  # noqa: S105 - a header's name
SESSION_S: Final = 12 * 3600
CHALLENGE: Final = {"www-authenticate": 'Basic realm="RabbitMQ Management"'}
SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})

LOGIN_BYTES_MAX: Final = 8 * 1024
LOGIN_WITHIN_S: Final = 10.0
"""How long a client may take to send a log-in."""
GUESSES_MAX: Final = 10
"""Wrong passwords for one user from one address, after which that address has to pause."""
SPREAD_S: Final = 600
"""Sessions end up to so much earlier, so that two that begin in the same second differ."""


class Session(NamedTuple):
    """What a browser keeps."""

    cookie: str
    token: str


class _Guesser:
    """The attempts of one address to log in as one user that are under way."""

    def __init__(self) -> None:
        self.checks = 0
        self.is_told = trio.Event()


class _Gate:
    """Lets so many guesses through: attempts count from their beginning, as if they were wrong."""

    def __init__(self) -> None:
        self._guesses = Guesses()
        self._guessers: dict[tuple[str, str], _Guesser] = {}

    @asynccontextmanager
    async def attempt(self, address: str, name: str) -> AsyncIterator[None]:
        """Check a password within; `LoginRefused` says that it is wrong.

        While ten are under way, further ones wait for what comes of them.

        Raises:
            CallError: there were too many wrong ones.
        """
        key = address, name
        while True:
            wrong, wait_s = self._guesses.look(address, name)
            if wrong >= GUESSES_MAX:
                raise CallError(
                    429,
                    "too_many_requests",
                    f"a wrong password was entered {wrong} times: try again in {wait_s:.0f} s",
                    headers={"retry-after": f"{wait_s:.0f}"},
                )
            guesser = self._guessers.setdefault(key, _Guesser())
            if wrong + guesser.checks < GUESSES_MAX:
                break
            await guesser.is_told.wait()
        guesser.checks += 1
        try:
            yield
        except LoginRefused:
            self._guesses.add(address, name)
            raise
        finally:
            guesser.checks -= 1
            guesser.is_told.set()
            guesser.is_told = trio.Event()
            if not guesser.checks:
                self._guessers.pop(key, None)


class Sessions:
    """Finds out who calls one node."""

    def __init__(self, parts: NodeParts) -> None:
        self._parts = parts
        secret = parts.endpoints.token or parts.random_bytes(32)
        self._key = hmac.digest(secret, b"leveret management sessions", "sha256")
        self._gate = _Gate()

    async def asker(self, request: Request) -> Asker:
        """Return who calls.

        Raises:
            CallError: nobody who may.
            ControlError: a user without any tag for management.
        """
        check_origin(request)
        header = request.headers.get("authorization")
        if header is not None:
            name, password = _credentials(header)
            return await self.log_in(request, name, password)
        user, session = self.session(request)
        if request.method not in SAFE_METHODS and not hmac.compare_digest(
            request.headers.get(TOKEN_HEADER, "").encode(), session.token.encode()
        ):
            reason = (
                "A request that changes something needs the session's token in the header "
                f"{TOKEN_HEADER}"
            )
            raise CallError(403, "forbidden", reason)
        return user

    def session(self, request: Request) -> tuple[Asker, Session]:
        """Return whose session a browser has.

        Raises:
            CallError, ControlError: as `asker`.
        """
        cookie = request.cookies.get(COOKIE)
        if cookie is None:
            raise CallError(
                401,
                "not_authorized",
                "Login needed",
                headers=None if _is_script(request) else CHALLENGE,
            )
        user = self._user_of(cookie)
        if user is None:
            raise CallError(401, "not_authorized", "The session has ended: log in again")
        _welcome(request)
        return _asker(user), Session(cookie, self._token_of(cookie))

    async def log_in(self, request: Request, name: str, password: bytes) -> Asker:
        """Return the user of this name and password; a wrong one costs time.

        Raises:
            CallError, ControlError: as `asker`.
        """
        host = request.client.host if request.client is not None else ""
        began_s = trio.current_time()
        try:
            async with self._gate.attempt(host, name):
                user = await self._parts.access.authenticate(
                    name, password, is_loopback=is_from_here(request), address=host
                )
        except (LoginRefused, CallError) as error:
            await trio.sleep_until(began_s + self._parts.config.limits.refused_login_delay_s)
            if isinstance(error, CallError):
                raise
            reason = str(error) if "localhost" in str(error) else "Login failed"
            raise CallError(401, "not_authorized", reason) from None
        _welcome(request)
        return _asker(user)

    def open(self, asker: Asker) -> Session:
        """Return a session for a user who has just logged in."""
        user = self._parts.catalog.model.user(asker.user)
        assert user is not None, "it has logged in"
        spread_s = int.from_bytes(self._parts.random_bytes(4)) % SPREAD_S
        cookie = self._sealed(user, self._now_s() + SESSION_S - spread_s)
        return Session(cookie, self._token_of(cookie))

    async def close(self, request: Request) -> None:
        """End the session of a browser on all nodes, if it has one.

        Raises:
            ControlError: the cluster could not agree on it.
        """
        cookie = request.cookies.get(COOKIE, "")
        if self._user_of(cookie) is not None:
            await _end_session(self._parts, cookie, until_s=int(cookie.split(".")[1]))

    def _token_of(self, cookie: str) -> str:
        return self._digest("token", cookie)

    def _user_of(self, cookie: str) -> User | None:
        """Return whose session it is; None if it has ended, or is none of ours."""
        name, _, rest = cookie.rpartition(".")[0].rpartition(".")
        try:
            user = self._parts.catalog.model.user(bytes.fromhex(name).decode())
            until_s = int(rest)
        except ValueError:
            return None
        if user is None or until_s < self._now_s():
            return None
        if not hmac.compare_digest(cookie, self._sealed(user, until_s)):
            return None
        return None if _has_ended(self._parts.catalog.model, cookie) else user

    def _sealed(self, user: User, until_s: int) -> str:
        name = user.name.encode().hex()
        password = "" if user.password is None else user.password.hash.hex()
        return f"{name}.{until_s}.{self._digest('session', f'{name}.{until_s}.{password}')}"

    def _digest(self, purpose: str, text: str) -> str:
        return hmac.digest(self._key, f"{purpose}:{text}".encode(), "sha256").hex()

    def _now_s(self) -> int:
        return self._parts.directory.now_ms() // 1000


class _Credentials(msgspec.Struct):
    username: str
    password: str


def login(sessions: Sessions) -> Callable[[Request], Awaitable[Response]]:
    """Return what answers `/api/login`: POST begins a session, GET tells of it, DELETE ends it."""

    async def serve(request: Request) -> Response:
        check_origin(request)
        match request.method:
            case "POST":
                return await _log_in(sessions, request)
            case "DELETE":
                await sessions.close(request)
                answer = Response(status_code=204)
                answer.delete_cookie(COOKIE, path="/", httponly=True, samesite="strict")
                return answer
        return _told(*sessions.session(request))

    return serve


async def _log_in(sessions: Sessions, request: Request) -> Response:
    body = None
    with trio.move_on_after(LOGIN_WITHIN_S):
        body = await read_body(request, LOGIN_BYTES_MAX)
    if body is None:
        raise CallError(
            408,
            "timeout",
            f"the body of the login request did not arrive within {LOGIN_WITHIN_S:g} s",
        )
    try:
        given = msgspec.json.decode(body, type=_Credentials)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise bad_request(
            f'the body of a login request must be {{"username": …, "password": …}}: {error}'
        ) from None
    asker = await sessions.log_in(request, given.username, given.password.encode())
    session = sessions.open(asker)
    answer = _told(asker, session)
    answer.set_cookie(
        COOKIE,
        session.cookie,
        max_age=SESSION_S,
        path="/",
        secure=request.url.scheme == "https",
        httponly=True,
        samesite="strict",
    )
    return answer


def _told(asker: Asker, session: Session) -> Response:
    return answer_json(
        {"name": asker.user, "tags": sorted(asker.tags), "csrf_token": session.token}
    )


class _Ended(msgspec.Struct):
    until_s: int


def _has_ended(model: Model, cookie: str) -> bool:
    """Return whether the session of a cookie was ended."""
    name = _hidden(cookie)
    return any(model.parameter(vhost.name, ENDED_SESSION, name) for vhost in model.vhosts())


async def _end_session(parts: NodeParts, cookie: str, *, until_s: int) -> None:
    """End a session on all nodes, and forget those whose cookies have expired.

    Each is a parameter in the catalog, which nodes of earlier releases keep without using it.

    until_s: when the cookie expires.

    Raises:
        ControlError: no majority answered, or some node does not know parameters yet.
    """
    model, now_s = parts.catalog.model, parts.directory.now_ms() // 1000
    expired = [
        ClearParameter(one.vhost, one.component, one.name)
        for one in model.parameters()
        if one.component == ENDED_SESSION
        and msgspec.json.decode(one.value, type=_Ended).until_s < now_s
    ]
    vhost = next(iter(model.vhosts())).name  # a parameter needs one, and "/" may be deleted
    value = msgspec.json.encode(_Ended(until_s))
    ended = SetParameter(vhost, ENDED_SESSION, _hidden(cookie), value)
    for reply in await change_all(parts, [*expired, ended]):
        if isinstance(reply, ControlError):
            raise reply


def _hidden(cookie: str) -> str:
    """Return a name that opens nothing for whoever reads it."""
    return hashlib.sha256(cookie.encode()).hexdigest()


def check_origin(request: Request) -> None:
    """Refuse what a page of any site can have a browser send without being asked.

    It would carry the password that the browser remembers for HTTP Basic. Browsers ask first, and
    get no leave, before anything but a POST without JSON. Tools name no origin.

    Raises:
        CallError: it is such a call.
    """
    kind = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if (
        request.method == "POST"
        and "origin" in request.headers
        and kind != "application/json"
        and TOKEN_HEADER not in request.headers
    ):
        raise CallError(
            403, "forbidden", "The request needs the header content-type: application/json"
        )


def is_from_here(connection: HTTPConnection) -> bool:
    """Say whether who calls is on this machine, asked for it, and is no page of another site.

    Such a page may have its own name lead here, or open a WebSocket, for which browsers need no
    leave, and try passwords that everybody knows; and a proxy passes on what comes from anywhere.
    """
    if connection.client is None or not is_loopback(connection.client.host):
        return False
    asked_for = f"//{connection.headers.get('host') or 'localhost'}"
    return _is_here(asked_for) and _is_here(connection.headers.get("origin", asked_for))


def _is_here(url: str) -> bool:
    try:
        named = urlsplit(url).hostname or ""
        return named in {"localhost", socket.gethostname()} or is_loopback(named)
    except ValueError:
        return False


def _is_script(request: Request) -> bool:
    """Say whether a page asks, which has a log-in of its own: a challenge opens the browser's."""
    mode = request.headers.get("sec-fetch-mode", "navigate")
    return mode != "navigate" or TOKEN_HEADER in request.headers


def _welcome(request: Request) -> None:
    """Tell the connection that a user calls on it."""
    visit = visit_of(request)
    if visit is not None:
        visit.welcome()


def _asker(user: User) -> Asker:
    asker = Asker(user.name, frozenset(user.tags))
    check_tag(asker, "management")
    return asker


def _credentials(header: str) -> tuple[str, bytes]:
    """Return name and password of a header for HTTP Basic.

    Raises:
        CallError: it is another scheme, or malformed.
    """
    scheme, _, encoded = header.partition(" ")
    try:
        pair = base64.b64decode(encoded.strip(), validate=True)
        name, colon, password = pair.partition(b":")
        if scheme.lower() == "basic" and colon:
            return name.decode(), password
    except ValueError:
        pass
    raise CallError(
        401, "not_authorized", "The 'Authorization' header must contain HTTP Basic credentials"
    )
