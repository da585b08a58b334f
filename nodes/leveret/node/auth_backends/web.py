"""HTTP requests to a back end's server. Redirects aren't followed."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import quote_plus, urlencode, urlsplit

import httpcore2 as http
import trio

from leveret.node.configuration.auth_sections import ProviderSection

from .remote import ProviderError, ProviderUnreachable

RESPONSE_BYTES_MAX: Final = 256 * 1024


class WebResponse(NamedTuple):
    """The status and the body of a response."""

    status: int
    body: bytes


def encode_form(fields: Mapping[str, str | bytes]) -> str:
    """Encode the fields of a query or a form. Clients' names need not be valid UTF-8."""
    return urlencode(fields, errors="surrogateescape")


def with_query(url: str, fields: Mapping[str, str | bytes]) -> str:
    """Return `url` with more fields in its query."""
    return f"{url}{'&' if '?' in url else '?'}{encode_form(fields)}"


def basic_credentials(client_id: str, secret: str) -> str:
    """Return the Authorization header of an OAuth 2 client."""
    pair = f"{quote_plus(client_id)}:{quote_plus(secret)}"
    return f"Basic {base64.b64encode(pair.encode()).decode()}"


class WebClient:
    """Sends requests with a back end's TLS settings and timeout.

    Each request has its own connection, so none can go stale while it is idle.
    """

    def __init__(self, settings: ProviderSection) -> None:
        self._tls = settings.make_tls_context()
        self._timeout_s = settings.timeout_s

    async def request(
        self, url: str, form: Mapping[str, str | bytes] | None = None, *, authorization: str = ""
    ) -> WebResponse:
        """Send a GET request, or a POST request if there is a form.

        Raises:
            ProviderError: no complete response arrived.
        """
        headers: dict[bytes | str, bytes | str] = {"accept": "*/*", "user-agent": "Leveret"}
        if form is not None:
            headers["content-type"] = "application/x-www-form-urlencoded"
        if authorization:
            headers["authorization"] = authorization
        method, content = ("GET", None) if form is None else ("POST", encode_form(form).encode())
        host, body = urlsplit(url).netloc, bytearray()  # The query may contain a password.
        pool = http.AsyncConnectionPool(ssl_context=self._tls, network_backend=http.TrioBackend())
        try:
            with trio.fail_after(self._timeout_s):
                async with (
                    pool,
                    pool.stream(method, url, headers=headers, content=content) as reply,
                ):
                    async for chunk in reply.aiter_stream():
                        body += chunk
                        if len(body) > RESPONSE_BYTES_MAX:
                            # Leaving the loop would abandon the library's generators.
                            await pool.aclose()
        except trio.TooSlowError:
            problem = f"{host} did not answer within {self._timeout_s:g} s"
            raise ProviderUnreachable(problem) from None
        except http.ConnectError as error:
            reason = str(error) or str(error.__context__ and error.__context__.__cause__)
            raise ProviderUnreachable(f"cannot connect to {host}: {reason}") from None
        except Exception as error:  # noqa: BLE001 - a server's failure must not stop the node
            if len(body) <= RESPONSE_BYTES_MAX:
                problem = f"the request to {host} failed with {type(error).__name__}"
                raise ProviderError(problem) from None
        if len(body) > RESPONSE_BYTES_MAX:
            raise ProviderError(f"{host} sent more than {RESPONSE_BYTES_MAX} bytes")
        return WebResponse(reply.status, bytes(body))
