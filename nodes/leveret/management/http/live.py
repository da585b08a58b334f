"""`GET /api/events`: what paths of the API answer now, and from then on what changes in it.

Pages watch the paths that tools call, by the same door: with the same rights, seen anew each time.
Nothing is remembered for a reader that is slow; it misses what was between.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final
from urllib.parse import quote

import msgspec
import trio
from starlette.requests import Request
from starlette.responses import StreamingResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from leveret.management.operations.controls import ControlError
from leveret.management.operations.http_call import CallError, bad_request

from .sessions import Sessions

WATCHED_MAX: Final = 8
"""Paths of one reader."""
STREAMS_MAX: Final = 50
"""Streams of one user at one node: each costs a thousandth of a processor or more."""
EVERY_S: Final = 1.0
REST: Final = 10
"""An answer that takes long is asked for less often: the rest between is so many times as long."""

Place = tuple[str | int, ...]
"""Where in an answer something is: the names of fields and the numbers of rows that lead there."""


def endpoint(api: ASGIApp, sessions: Sessions) -> Callable[[Request], Awaitable[StreamingResponse]]:
    """Return what serves `/api/events`; `api` has the paths that can be watched.

    Whoever is not logged in reads the first answers, and that is all. To a browser's EventSource
    this is no error, since that would keep the answers from the page.
    """
    streams = Counter[str]()

    async def serve(request: Request) -> StreamingResponse:
        paths = request.query_params.getlist("watch")
        if not 1 <= len(paths) <= WATCHED_MAX:
            reason = (
                f"the URL must name 1 to {WATCHED_MAX} paths to watch, such as "
                "?watch=/overview&watch=/nodes"
            )
            raise bad_request(reason)
        try:
            user = (await sessions.asker(request)).user
        except (CallError, ControlError):
            strangers = {**request.scope, "headers": _without_credentials(request.scope["headers"])}
            is_browser = "text/event-stream" in request.headers.get("accept", "")
            return StreamingResponse(
                _Events(api, strangers, paths, is_endless=False),
                status_code=200 if is_browser else 401,
                headers={"connection": "close"} if request.scope["http_version"] == "1.1" else {},
                media_type="text/event-stream",
            )
        if streams[user] >= STREAMS_MAX:
            reason = (
                f"a user can have at most {STREAMS_MAX} event streams on a node; close one of them"
            )
            raise CallError(429, "too_many_requests", reason)
        return _Counted(_Events(api, request.scope, paths), streams, user)

    return serve


def _without_credentials(headers: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    return [header for header in headers if header[0] not in {b"authorization", b"cookie"}]


class _Counted(StreamingResponse):
    """A stream of a user, as long as it goes on."""

    def __init__(self, events: _Events, streams: Counter[str], user: str) -> None:
        super().__init__(events, media_type="text/event-stream")
        self._streams = streams
        self._user = user

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._streams[self._user] += 1
        try:
            await super().__call__(scope, receive, send)
        finally:
            self._streams[self._user] -= 1


class _Events:
    """Of each path its status and changes, until the caller may not look any more.

    No generator: who leaves would leave that unfinished, and nobody ends it.
    """

    def __init__(
        self, api: ASGIApp, scope: Scope, paths: list[str], *, is_endless: bool = True
    ) -> None:
        self._api = api
        self._scope = scope
        self._paths = paths
        self._known: dict[int, tuple[int, object]] = {}
        self._rests_until_s = [0.0] * len(paths)
        self._next = 0
        self._is_endless = is_endless
        self._has_ended = False

    def __aiter__(self) -> _Events:
        return self

    async def __anext__(self) -> bytes:
        if self._has_ended:
            raise StopAsyncIteration
        while self._next < len(self._paths):
            number = self._next
            self._next += 1
            if trio.current_time() >= self._rests_until_s[number]:
                event = await self._look(number)
                if event:
                    return event
        if not self._is_endless:
            raise StopAsyncIteration
        self._next = 0
        await trio.sleep(EVERY_S)
        return b":\n\n"  # so that a connection that is gone is found out

    async def _look(self, number: int) -> bytes:
        """Return the event of what a path answers now; empty if nothing has changed."""
        began_s = trio.current_time()
        status, answer = await _ask(self._api, self._scope, self._paths[number])
        now_s = trio.current_time()
        self._rests_until_s[number] = now_s + REST * (now_s - began_s)
        if status == 401 and isinstance(answer, dict) and answer["error"] == "not_authorized":
            self._has_ended = True
        old_status, old = self._known.get(number, (0, None))
        changed = list(changes(old, answer)) if status == old_status else [((), answer)]
        if not changed:
            return b""
        self._known[number] = status, answer
        event = {"path": number, "status": status, "changes": changed}
        return b"data: " + msgspec.json.encode(event) + b"\n\n"


async def _ask(api: ASGIApp, scope: Scope, path: str) -> tuple[int, object]:
    """Return the status and the JSON that a path answers to who has this scope."""
    status, octets = 0, bytearray()

    async def receive() -> Message:
        return {"type": "http.request", "body": b""}

    async def send(message: Message) -> None:
        nonlocal status
        status = message.get("status", status)
        octets.extend(message.get("body", b""))

    place, _, query = path.partition("?")
    raw = quote(f"/api/{place.lstrip('/')}", safe="/%").encode()
    query_string = quote(query, safe="=&%+").encode()
    # It takes events; what they tell of is JSON.
    headers = [header for header in scope["headers"] if header[0] != b"accept"]
    asked = {
        "headers": headers,
        "path": raw.decode(),
        "raw_path": raw,
        "query_string": query_string,
    }
    await api({**scope, **asked, "method": "GET"}, receive, send)
    return status, msgspec.json.decode(octets) if octets else None


def changes(old: object, new: object, place: Place = ()) -> Iterator[tuple[Place, object]]:
    """Give the places where `new` differs from `old`, with what is there now."""
    match old, new:
        case dict(), dict() if old.keys() == new.keys():
            for name, value in new.items():
                yield from changes(old[name], value, (*place, name))
        case list(), list() if len(old) == len(new):
            for number, value in enumerate(new):
                yield from changes(old[number], value, (*place, number))
        case _ if old != new:
            yield place, new
