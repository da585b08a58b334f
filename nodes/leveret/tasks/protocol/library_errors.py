"""Names the fields of libraries' errors and HTTP messages that are stored.

An error's text is stored anyway. So a URL, or a statement's parameters, are kept as far as the text
shows them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final
from urllib.parse import urlsplit, urlunsplit

from leveret.tasks.support.public_data import is_lazy_text, peek, public_attributes

RESPONSE_TEXT_LENGTH_MAX: Final = 64 * 1024
_SECRET_HEADER_PATTERN: Final = re.compile(
    r"cookie|authorization|authentication|token\b|secret|password|credential|signature|session"
    r"|jwt|(api|access|auth)-?key",
    re.IGNORECASE,
)
_CHARSET_PATTERN: Final = re.compile(r"charset=\"?([\w-]+)", re.IGNORECASE)
_AWS_ERROR_FIELDS: Final = {"Code", "Message", "Type", "QueryErrorCode", "BucketName", "Key"}
_POSTGRES_FIELDS: Final = b"SVCMDHstcdn"
"""The protocol's letters for severity, code, message, detail, hint, and the objects' names."""
_NAMED_FIELDS: Final[dict[tuple[str, str], tuple[str, ...]]] = {
    ("aiohttp", "ConnectionKey"): ("host", "port", "is_ssl", "ssl"),
    ("tenacity", "Future"): ("attempt_number",),
    ("tornado", "HTTPResponse"): ("code", "reason"),
    ("yaml", "Mark"): ("name", "index", "line", "column"),
}


def error_attributes(error: BaseException, text: str) -> tuple[dict[str, Any], list[str]]:
    """Return the attributes to store for an exception with this text, and the others' names."""
    public, hidden = public_attributes(error)
    packages = {kind.__module__.partition(".")[0] for kind in type(error).__mro__}
    if "_request" in hidden and request_fields(request := peek(error, "_request"), text):
        public["_request"] = request  # httpx's property `request` returns it
    if not issubclass(type(headers := public.get("headers")), dict | None) and _headers(headers):
        public["headers"] = _headers(headers)
    if "urllib3" in packages and public.get("url"):
        public["url"] = _url(public["url"], text)
    if "urllib" in packages and "hdrs" in public:
        for name in public.keys() & {"url", "filename"}:
            public[name] = _url(public[name], text, keeps_path=True)
    # The text lacks the parameters with `hide_parameters`, and shortens them if they are long.
    is_sql = "sqlalchemy" in packages and "params" in public
    if is_sql and (public.get("hide_parameters") or repr(public["params"]) not in text):
        public["params"] = None
    if "botocore" in packages and isinstance(public.get("response"), dict):
        public["response"] = _aws_response(public["response"])
    if "psycopg" in packages and (info := peek(error, "_info")) is not None:
        read = info.get if isinstance(info, dict) else info.error_field
        public["_info"] = {letter: read(letter) for letter in _POSTGRES_FIELDS}  # for `diag`
        public["_encoding"] = peek(error, "_encoding")
    if "aiohttp" in packages and "_conn_key" in hidden:
        public["_conn_key"] = peek(error, "_conn_key")  # for `host` and `port`
    # A plural has no text until it gets its number.
    message: Any = public.get("message")
    params = public.get("params")
    if is_lazy_text(message) and isinstance(params, dict) and not str(message):
        public["message"] = (message % params).replace("%", "%%")
    return public, [name for name in hidden if name not in public]


def named_fields(value: object) -> dict[str, Any]:
    """Return the fields that handlers use of a library's object, if any are known."""
    kind = type(value)
    names = _NAMED_FIELDS.get((kind.__module__.partition(".")[0], kind.__name__), ())
    return {name: peek(value, name) for name in names}


def _aws_response(response: dict[str, Any]) -> dict[str, Any]:
    """Leave out the details of an error, where AWS repeats a refused token or a signed request."""
    kept = dict(response)
    if isinstance(details := kept.get("Error"), dict):
        kept["Error"] = {name: details[name] for name in details if name in _AWS_ERROR_FIELDS}
    if isinstance(metadata := kept.get("ResponseMetadata"), dict) and "HTTPHeaders" in metadata:
        kept["ResponseMetadata"] = {**metadata, "HTTPHeaders": _headers(metadata["HTTPHeaders"])}
    return kept


def response_fields(value: object, text: str) -> tuple[int, dict[str, Any], str, str] | None:
    """Return the status, headers, body and URL of an HTTP response, or None for other objects."""
    if not issubclass(type(status_code := peek(value, "status_code")), int):
        return None
    headers = _headers(peek(value, "headers"))
    url = peek(value, "url") or peek(peek(value, "_request"), "url")
    return status_code, headers, _body(value, headers), _url(url, text)


def request_fields(value: object, text: str) -> tuple[str, str] | None:
    """Return the method and URL of an HTTP request, or None for other objects."""
    method, url = peek(value, "method"), peek(value, "url")
    return (method, _url(url, text)) if type(method) is str and url is not None else None


def is_unread_response(value: object) -> bool:
    """Return whether this is a response of requests that would download its body if pickled."""
    return peek(value, "_content") is False and response_fields(value, "") is not None


def _headers(headers: Any) -> dict[str, Any]:
    if not issubclass(type(headers), Mapping):
        return {}
    return {
        name: _url(value, "", keeps_path=True) if name.lower().endswith("location") else value
        for name, value in headers.items()
        if isinstance(name, str)
        and isinstance(value, str | int)
        and not _SECRET_HEADER_PATTERN.search(name)
    }


def _body(response: object, headers: dict[str, Any]) -> str:
    """Return as much of a body as is in memory. The property `text` would download the rest."""
    if type(text := peek(response, "text")) is str:
        return text[:RESPONSE_TEXT_LENGTH_MAX]
    if type(content := peek(response, "_content") or peek(response, "content")) is not bytes:
        return ""
    content = content[: 4 * RESPONSE_TEXT_LENGTH_MAX]
    kinds = [value for name, value in headers.items() if name.lower() == "content-type"]
    for encoding in peek(response, "encoding"), *_CHARSET_PATTERN.findall(str(kinds)):
        with suppress(LookupError, TypeError):
            return content.decode(encoding, "replace")[:RESPONSE_TEXT_LENGTH_MAX]
    return content.decode(errors="replace")[:RESPONSE_TEXT_LENGTH_MAX]


def _url(url: object, text: str, *, keeps_path: bool = False) -> str:
    """Return a URL's scheme and host, and those other parts that `text` shows."""
    if not issubclass(type(url), str) and type(url).__name__ != "URL":
        return ""
    if (whole := str(url)) in text:
        return whole
    try:
        scheme, address, path, query, _ = urlsplit(whole)
    except ValueError:
        return ""
    path = path if keeps_path or path in text else ""
    return urlunsplit(
        (scheme, address.rpartition("@")[2], path, query if query in text else "", "")
    )
