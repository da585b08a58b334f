"""The ASGI application: finds the handler of a path, and answers every mistake in JSON."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

import trio
from starlette import routing
from starlette.exceptions import HTTPException
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from leveret.actors import paced
from leveret.management.http.paging import answer_rows, chosen
from leveret.management.http.routing import Route
from leveret.management.operations.controls import Asker, ControlError, Controls
from leveret.management.operations.http_call import Call, CallError, HttpReply, not_found
from leveret.management.operations.operation import serve
from leveret.management.operations.overview import History
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.registry import OPERATIONS, find, operations_in
from leveret.management.operations.rows import Rows

from . import live, metrics, websockets
from .responses import answer_json, error_response, takes_json, told
from .routing import routes_of
from .sessions import SAFE_METHODS, Sessions, login
from .task_watches import Watches

log = logging.getLogger(__name__)

PAGE: Final = Path(__file__).parents[1] / "page"
"""The files for browsers."""
METHODS: Final = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS")
GZIP_LEVEL: Final = 1
"""The least work: the node's clients wait for it."""
SENT_BYTES: Final = 256 << 10
"""A longer answer is compressed and sent in parts, between which other clients are served."""
READ_WITHIN_S: Final = 2.0
"""How long an answer waits for the rest of a body that it does not need."""
ANYBODY: Final = Asker("", frozenset({"management"}))
"""Who asks for what load balancers look at: without a name there are no permissions."""
HEADERS: Final = (
    (b"cache-control", b"no-cache"),
    (b"vary", b"accept, accept-encoding, origin"),
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (
        b"content-security-policy",
        b"default-src 'self'; form-action 'none'; frame-ancestors 'none'; base-uri 'none'",
    ),
    (b"referrer-policy", b"no-referrer"),
)
"""Of every answer that does not say otherwise."""


@cache
def all_routes() -> tuple[Route, ...]:
    """Return the routes of all operations, and the few plain ones in this package."""
    operations = OPERATIONS | operations_in(__package__)
    plain = (one for _, one in find(Route, __package__))
    return (*chain.from_iterable(map(routes_of, operations.values())), *dict.fromkeys(plain))


def make_app(parts: NodeParts, controls: Controls, nursery: trio.Nursery) -> ASGIApp:
    """Return the application of one node; what it goes on with between calls runs in `nursery`."""
    # These operations import the task queue, so a node loads them only together with this package.
    serve(controls, parts, operations_in(__package__).values())
    logins, history = Sessions(parts), History(controls)
    kept = {History: history, Watches: Watches(nursery)}
    nursery.start_soon(history.run)

    async def answer(request: Request, route: Route) -> object:
        asker = ANYBODY if route.is_open else await logins.asker(request)
        call = Call(request, asker=asker, controls=controls, parts=parts, kept=kept)
        result = await route.answer(call)
        if request.method not in SAFE_METHODS:
            said = {"user": asker.user, "method": request.method, "path": request.scope["path"]}
            log.info("a user made a change through the HTTP API", extra=said)
        return result

    paths = list(_paths(all_routes(), answer))
    paths.append(routing.Route("/api/{rest:path}", _nothing, methods=METHODS))
    watched = _guarded(routing.Router(paths, redirect_slashes=False))
    by_websocket = []
    if parts.mqtt is not None or parts.stomp is not None:
        by_websocket.append(routing.WebSocketRoute(websockets.PATH, websockets.endpoint(parts)))
    router = routing.Router(
        [
            routing.Route("/api/login", login(logins), methods=["GET", "POST", "DELETE"]),
            routing.Route("/api/events", live.endpoint(watched, logins), methods=["GET"]),
            *paths,
            *by_websocket,
            routing.Mount("/", StaticFiles(directory=PAGE, html=True)),
        ],
        redirect_slashes=False,
    )
    # Before the rest, so that only what goes out is compressed, and not what `live` compares.
    return GZipMiddleware(_guarded(router), compresslevel=GZIP_LEVEL)


def make_metrics_app(parts: NodeParts, controls: Controls) -> ASGIApp:
    """Return one that has nothing but metrics, for whoever reaches it."""
    anybody = Asker("", frozenset({"monitoring"}))

    async def answer(request: Request, route: Route) -> object:
        return await route.answer(Call(request, asker=anybody, controls=controls, parts=parts))

    paths = _paths([one for one in all_routes() if one in vars(metrics).values()], answer)
    return _guarded(routing.Router(list(paths), redirect_slashes=False))


def _paths(
    routes: Iterable[Route], answer: Callable[[Request, Route], Awaitable[object]]
) -> Iterator[routing.BaseRoute]:
    """Yield what serves the paths; `/queues/detailed` before the virtual host `detailed`."""
    by_path: dict[str, dict[str, Route]] = {}
    for route in routes:
        for place in route.places:
            method, path = place.split()
            by_path.setdefault(path, {})[method] = route
    for path in sorted(by_path, key=lambda path: [one[:1] == "{" for one in path.split("/")]):
        yield routing.Route(path, _endpoint(by_path[path], answer), methods=METHODS)


def _endpoint(
    routes: dict[str, Route], answer: Callable[[Request, Route], Awaitable[object]]
) -> Callable[[Request], Awaitable[Response]]:
    """Return what serves one path, with a route for each method."""
    known = routes | ({"HEAD": routes["GET"]} if "GET" in routes else {})
    allow = {"allow": ", ".join(sorted({*known, "OPTIONS"}))}

    async def serve(request: Request) -> Response:
        if request.method == "OPTIONS":
            return Response(headers=allow)
        if not takes_json(request.headers.get("accept", "")) and request.url.path[:5] == "/api/":
            raise CallError(
                406,
                "not_acceptable",
                "the API returns only application/json, but the request's Accept header does not "
                "allow that type",
            )
        route = known.get(request.method)
        if route is None:
            raise CallError(
                405,
                "method_not_allowed",
                f"this path accepts only the methods {allow['allow']}",
                headers=allow,
            )
        request.scope["path_params"] = {
            name: unquote(value) for name, value in request.path_params.items()
        }
        result = await answer(request, route)
        if isinstance(result, Response):
            return result
        if isinstance(result, HttpReply):
            status, body, headers = result
            return (
                Response(None, status, headers)
                if body is None
                else answer_json(body, status, headers)
            )
        if isinstance(result, Rows):
            return await answer_rows(request.query_params, result)
        if isinstance(result, dict):
            result = chosen(request.query_params, result)
        return Response(status_code=204) if result is None else answer_json(result)

    return serve


async def _nothing(_: Request) -> Response:
    raise not_found()


def _guarded(app: ASGIApp) -> ASGIApp:
    """Answer what `app` raises in JSON, and put the common headers on every answer.

    Paths are split before they are decoded: `%2F` is the name of a virtual host.
    """

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await app(scope, receive, send)
            return
        has_begun = is_read = False

        reading = trio.CancelScope()

        async def hear() -> Message:
            nonlocal is_read
            message = await receive()
            is_read = not message.get("more_body", False)
            if is_read:
                reading.cancel()  # files and events are sent while another task hears, too
            return message

        async def begin(message: Message) -> None:
            nonlocal has_begun
            if message["type"] == "http.response.start":
                has_begun = True
                # Behind a body that nobody read the connection ends, and clients that ask for the
                # log-in first would have to connect anew.
                if not is_read:
                    reading.deadline = trio.current_time() + READ_WITHIN_S
                    with reading:
                        while not is_read:
                            await hear()
                said = {name for name, _ in message["headers"]}
                message["headers"] = [
                    *message["headers"],
                    *(header for header in HEADERS if header[0] not in said),
                ]
            elif len(body := message.get("body", b"")) > SENT_BYTES:
                async for start in paced(range(0, len(body), SENT_BYTES)):
                    has_more = message.get("more_body", False) or start + SENT_BYTES < len(body)
                    part = body[start : start + SENT_BYTES]
                    await send({**message, "body": part, "more_body": has_more})
                return
            await send(message)

        path = quote(scope["raw_path"], safe="/%:@!$&'()*+,;=~")
        if path.startswith("/api/"):
            path = path.rstrip("/")  # as RabbitMQ does
        try:
            await app({**scope, "path": path}, hear, begin)
        except ClientDisconnect:
            return
        except Exception as error:
            if has_begun:
                log.exception(
                    "an error in Leveret interrupted an HTTP response; please report the stack "
                    "trace",
                    extra={"path": path},
                )
                return
            await _answer_of(error, f"{scope['method']} {path}")(scope, hear, begin)

    return serve


def _answer_of(error: Exception, what: str) -> Response:
    """Return what a caller reads of an error; what is a bug goes to the log with its stack."""
    match error:
        case CallError():
            return error_response(error)
        case ControlError():
            return error_response(told(error))
        case HTTPException(status_code=404):
            return error_response(not_found())
        case HTTPException():
            return error_response(CallError(error.status_code, "bad_request", error.detail))
    log.error(
        "an error in Leveret interrupted an HTTP request; please report the stack trace",
        exc_info=error,
        extra={"call": what},
    )
    reason = (
        "an error in Leveret interrupted the request. The node's log has the stack trace; please "
        "report it"
    )
    return error_response(CallError(500, "internal_server_error", reason))
