"""A client for the HTTP API of a node, for `leveret ctl --url`."""

from __future__ import annotations

import base64
import http.client
import json
import os
import ssl
import sys
from contextlib import closing
from functools import cached_property
from typing import Final
from urllib.parse import quote, unquote, urlsplit

import click

from leveret.cli.exits import (
    BadConfiguration,
    CommandError,
    InternalFailure,
    NodeUnreachable,
    OperationFailed,
)
from leveret.cli.reply_limits import REPLY_BYTES_MAX, REPLY_TIMEOUT_S

PASSWORD_VARIABLE: Final = "LEVERET_CTL_PASSWORD"  # noqa: S105 - only its name
_URL_ADVICE: Final = (
    "--url must be the address of a management page, such as https://USER@HOST:15671. "
    f"Put the password into {PASSWORD_VARIABLE}"
)


class UserRefused(OperationFailed):
    """The password is wrong, or the user lacks a tag or a permission."""


class RemoteNode:
    """A node's HTTP API. It follows no redirects, so the password goes only to this address."""

    def __init__(self, url: str, ca_file: str | None) -> None:
        try:
            self._url = parts = urlsplit(url)
            self._port = parts.port or (443 if parts.scheme == "https" else 80)
        except ValueError:
            raise BadConfiguration(_URL_ADVICE) from None
        # A later @ means that the "host" is really a part of the login.
        has_stray_login = "@" in parts.path + parts.query + parts.fragment
        if parts.scheme not in {"http", "https"} or not parts.hostname or has_stray_login:
            raise BadConfiguration(_URL_ADVICE)
        self._host = parts.hostname
        self._prefix = parts.path.rstrip("/").removesuffix("/api")
        self._address = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{self._prefix}"
        self._user = unquote(parts.username or "guest")
        self._tls = None
        if parts.scheme == "https":
            try:
                self._tls = ssl.create_default_context(cafile=ca_file)
            except OSError as error:
                raise BadConfiguration(f"cannot read the CA file {ca_file}: {error}") from None

    def run(self, operation_name: str, arguments: bytes) -> bytes:
        """Run an operation with arguments in JSON. The reply is as on the control socket."""
        return self.request("POST", f"ctl/{quote(operation_name)}", arguments)

    def request(self, method: str, path: str, body: bytes | None = None) -> bytes:
        """Return the JSON answer for a path below /api, or raise `CommandError`."""
        headers = {"Authorization": self._authorization, "Content-Type": "application/json"}
        try:
            with closing(self._new_connection()) as connection:
                connection.request(method, f"{self._prefix}/api/{path}", body, headers)
                with connection.getresponse() as response:
                    data = response.read(REPLY_BYTES_MAX)
                    if response.length:
                        raise ConnectionResetError("the reply is incomplete")
        except ssl.SSLCertVerificationError as error:
            raise NodeUnreachable(
                f"the certificate of {self._address} isn't trusted ({error.verify_message}). Use "
                "the host name that is in the certificate, and pass your own CA with --ca-file"
            ) from None
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise NodeUnreachable(
                f"{self._address} did not answer ({str(error)[:200]}). Check that the node is "
                f"running, and that its management page uses {self._url.scheme} at this address"
            ) from None
        if response.status != 200 or response.headers.get_content_type() != "application/json":
            raise self._error(response.status, data)
        return data

    def _new_connection(self) -> http.client.HTTPConnection:
        if self._tls is None:
            return http.client.HTTPConnection(self._host, self._port, timeout=REPLY_TIMEOUT_S)
        return http.client.HTTPSConnection(
            self._host, self._port, timeout=REPLY_TIMEOUT_S, context=self._tls
        )

    @cached_property
    def _authorization(self) -> str:
        login = os.fsencode(f"{self._user}:{self._read_password()}")
        return f"Basic {base64.b64encode(login).decode()}"

    def _read_password(self) -> str:
        if self._url.password is not None:
            return unquote(self._url.password)
        if PASSWORD_VARIABLE in os.environ:
            return os.environ[PASSWORD_VARIABLE]
        if not self._url.username:
            return "guest"
        # The prompt reads from the terminal, so the standard input may be a message or a file.
        if not (sys.stdin.isatty() or sys.stderr.isatty()):
            raise BadConfiguration(f'set {PASSWORD_VARIABLE} to the password of "{self._user}"')
        return str(click.prompt(f"Password of {self._user}", hide_input=True, err=True))

    def _error(self, status: int, data: bytes) -> CommandError:
        try:
            fields = json.loads(data)
            text = "; ".join(str(one) for one in (fields["reason"], fields.get("remedy")) if one)
        except (ValueError, LookupError, TypeError):
            return NodeUnreachable(
                f"{self._address} answered with status {status}, but not like a Leveret node. "
                "Check that this is the address of a management page"
            )
        if status in {401, 403, 429}:
            return UserRefused(f'{self._address} refused the user "{self._user}": {text}')
        if status == 405 or text == "Not Found":
            text = f"{self._address} doesn't know this request; check the URL. The node needs "
            text += "Leveret 1.2 or later"
        return InternalFailure(text) if status == 500 else OperationFailed(text)
