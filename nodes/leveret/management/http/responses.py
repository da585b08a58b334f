"""Turns results and errors into the JSON responses of the HTTP API."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from starlette.responses import Response

from leveret.management.operations.controls import ControlError, ErrorKind, encode
from leveret.management.operations.http_call import CallError

_STATUS: Final[dict[ErrorKind, tuple[int, str]]] = {
    "malformed": (400, "bad_request"),
    "refused": (400, "bad_request"),
    "not_found": (404, "Object Not Found"),
    "forbidden": (401, "not_authorised"),
    "unavailable": (503, "unavailable"),
    "timeout": (503, "timeout"),
    "internal": (500, "internal_server_error"),
}


def answer_json(
    body: object, status: int = 200, headers: Mapping[str, str] | None = None
) -> Response:
    """Return a response with JSON."""
    return Response(encode(body), status, headers, media_type="application/json")


def takes_json(accept: str) -> bool:
    """Say whether a caller with this header reads JSON; an empty one says nothing."""
    for wanted in accept.split(","):
        kind, *options = (part.strip().lower() for part in wanted.split(";"))
        is_json = kind in {"application/json", "application/*", "*/*", "*"}
        if is_json and not any(re.fullmatch(r"q\s*=\s*0(\.0*)?", one) for one in options):
            return True
    return not accept.strip()


def told(error: ControlError) -> CallError:
    """Return what a caller reads of an error of the node."""
    status, name = _STATUS[error.kind]
    return CallError(status, name, error.text, remedy=error.remedy)


def error_response(error: CallError) -> Response:
    """Return the response that reports an error."""
    body = {"error": error.error, "reason": error.reason}
    if error.remedy:
        body["remedy"] = error.remedy
    return answer_json(body, error.status, error.headers)
