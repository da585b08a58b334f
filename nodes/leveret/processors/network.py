"""The way to web services: to the very addresses that were checked, and to no others."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from typing import Any

import httpcore2 as http
import trio

from .allowed_hosts import HostRefused, Listed, allowed, check_name


class Guarded(http.AsyncNetworkBackend):
    """What an HTTP client connects by; it looks at each address before it goes there."""

    def __init__(self, listed: Sequence[Listed]) -> None:
        self._listed = listed

    async def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,  # noqa: ASYNC109 - the library's
        local_address: str | None = None,
        socket_options: Iterable[Any] | None = None,
    ) -> http.AsyncNetworkStream:
        """Connect to a host that is listed.

        Raises:
            HostRefused: it is not, or leads to where one may not go.
            ConnectError, ConnectTimeout: nobody is there.
        """
        check_name(host, port, self._listed)
        try:
            found = await resolve(host, port)
        except OSError as error:
            raise http.ConnectError(f"{host}: {error}") from None
        failure: Exception = http.ConnectError(f"{host} has no address")
        for address in allowed(host, port, found, self._listed):
            try:
                return await connect(address, port, timeout)
            except (http.ConnectError, http.ConnectTimeout) as error:
                failure = error
        raise failure


async def resolve(host: str, port: int) -> list[str]:
    """Return the addresses of a host.

    Raises:
        OSError: it has none.
    """
    found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(place[0]) for *_, place in found))


async def connect(
    address: str,
    port: int,
    timeout: float | None,  # noqa: ASYNC109 - the library's
) -> http.AsyncNetworkStream:
    """Connect to an address, which nobody is asked about."""
    return await http.TrioBackend().connect_tcp(address, port, timeout=timeout)


__all__ = ["Guarded", "HostRefused", "connect", "resolve"]
