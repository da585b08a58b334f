"""`GET /api/events`, which streams changes to the responses of other API paths.

The management page watches the normal API paths, and permissions are checked again on every poll.
Nothing is buffered for a slow reader, which just misses intermediate states.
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

from leveret.management.operations.http_call import HttpError, bad_request
from leveret.node.operations.errors import OperationError

from .sessions import Authenticator

WATCHED_PATHS_MAX: Final = 8
"""The maximum number of paths that one event stream may watch."""
STREAMS_MAX: Final = 50
"""The maximum number of event streams per user on each node. Each stream costs at least 0.1% of a
CPU."""
POLL_INTERVAL_S: Final = 1.0
POLL_BACKOFF_FACTOR: Final = 10
"""The pause after polling a path, as a multiple of the time that the poll took."""

JsonPath = tuple[str | int, ...]
"""The location of a value in a JSON document, as a sequence of keys and indexes."""


def events_endpoint(
    api: ASGIApp, sessions: Authenticator
) -> Callable[[Request], Awaitable[StreamingResponse]]:
    """Return the handler for `/api/events`. `api` serves the paths that can be watched.

    An unauthenticated client gets one response per path, and then the stream ends. Browsers get
    status 200 for this, because EventSource would hide the responses from the page after an error.
    """
    streams = Counter[str]()

    async def serve(request: Request) -> StreamingResponse:
        paths = request.query_params.getlist("watch")
        if not 1 <= len(paths) <= WATCHED_PATHS_MAX:
            reason = (
                f"the URL must name 1 to {WATCHED_PATHS_MAX} paths to watch, such as "
                "?watch=/overview&watch=/nodes"
            )
            raise bad_request(reason)
        try:
            user = (await sessions.authenticate(request)).user
        except HttpError, OperationError:
            anonymous_scope = {
                **request.scope,
                "headers": _without_credentials(request.scope["headers"]),
            }
            is_browser = "text/event-stream" in request.headers.get("accept", "")
            return StreamingResponse(
                _ChangeEventIterator(api, anonymous_scope, paths, is_endless=False),
                status_code=200 if is_browser else 401,
                headers={"connection": "close"} if request.scope["http_version"] == "1.1" else {},
                media_type="text/event-stream",
            )
        if streams[user] >= STREAMS_MAX:
            reason = (
                f"a user can have at most {STREAMS_MAX} event streams on a node; close one of them"
            )
            raise HttpError(429, "too_many_requests", reason)
        # The answer to HEAD writes no events, so it would never notice that its client has left.
        events = _ChangeEventIterator(api, request.scope, paths, is_endless=request.method == "GET")
        return _CountedStream(events, streams, user)

    return serve


def _without_credentials(headers: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    return [header for header in headers if header[0] not in {b"authorization", b"cookie"}]


class _CountedStream(StreamingResponse):
    """A streaming response that counts towards its user's stream limit while it is open."""

    def __init__(self, events: _ChangeEventIterator, streams: Counter[str], user: str) -> None:
        super().__init__(events, media_type="text/event-stream")
        self._streams = streams
        self._user = user

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._streams[self._user] += 1
        try:
            await super().__call__(scope, receive, send)
        finally:
            self._streams[self._user] -= 1


class _ChangeEventIterator:
    """An async iterator of server-sent events that report changes to the watched paths.

    This isn't an async generator, because nothing would finalize one after the client disconnects.
    """

    def __init__(
        self, api: ASGIApp, scope: Scope, paths: list[str], *, is_endless: bool = True
    ) -> None:
        self._api = api
        self._scope = scope
        self._paths = paths
        self._last_responses: dict[int, tuple[int, object]] = {}
        self._next_poll_s = [0.0] * len(paths)
        self._next_path_index = 0
        self._is_endless = is_endless
        self._has_ended = False

    def __aiter__(self) -> _ChangeEventIterator:
        return self

    async def __anext__(self) -> bytes:
        if self._has_ended:
            raise StopAsyncIteration
        while self._next_path_index < len(self._paths):
            number = self._next_path_index
            self._next_path_index += 1
            if trio.current_time() >= self._next_poll_s[number]:
                event = await self._poll(number)
                if event:
                    return event
        if not self._is_endless:
            raise StopAsyncIteration
        self._next_path_index = 0
        await trio.sleep(POLL_INTERVAL_S)
        return b":\n\n"  # a keep-alive comment, which detects closed connections

    async def _poll(self, path_index: int) -> bytes:
        """Poll one path, and return an event with its changes, or empty bytes if there are none."""
        began_s = trio.current_time()
        status, body = await _internal_get(self._api, self._scope, self._paths[path_index])
        now_s = trio.current_time()
        self._next_poll_s[path_index] = now_s + POLL_BACKOFF_FACTOR * (now_s - began_s)
        if status == 401 and isinstance(body, dict) and body["error"] == "not_authorized":
            self._has_ended = True
        old_status, old = self._last_responses.get(path_index, (0, None))
        changed = list(diff_json(old, body)) if status == old_status else [((), body)]
        if not changed:
            return b""
        self._last_responses[path_index] = status, body
        event = {"path": path_index, "status": status, "changes": changed}
        return b"data: " + msgspec.json.encode(event) + b"\n\n"


async def _internal_get(api: ASGIApp, scope: Scope, path: str) -> tuple[int, object]:
    """Request a path with the credentials in `scope`; return the status and the JSON body."""
    status = 0
    data = bytearray()

    async def receive() -> Message:
        return {"type": "http.request", "body": b""}

    async def send(message: Message) -> None:
        nonlocal status
        status = message.get("status", status)
        data.extend(message.get("body", b""))

    bare_path, _, query = path.partition("?")
    raw = quote(f"/api/{bare_path.lstrip('/')}", safe="/%+").encode()
    query_string = quote(query, safe="=&%+").encode()
    # The client accepts an event stream, but the inner request must accept JSON.
    headers = [header for header in scope["headers"] if header[0] != b"accept"]
    overrides = {
        "headers": headers,
        "path": raw.decode(),
        "raw_path": raw,
        "query_string": query_string,
    }
    await api({**scope, **overrides, "method": "GET"}, receive, send)
    return status, msgspec.json.decode(data) if data else None


def diff_json(old: object, new: object, path: JsonPath = ()) -> Iterator[tuple[JsonPath, object]]:
    """Yield the path and new value of everything in `new` that differs from `old`."""
    match old, new:
        case dict(), dict() if old.keys() == new.keys():
            for name, value in new.items():
                yield from diff_json(old[name], value, (*path, name))
        case list(), list() if len(old) == len(new):
            for number, value in enumerate(new):
                yield from diff_json(old[number], value, (*path, number))
        case _ if old != new:
            yield path, new
