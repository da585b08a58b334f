"""Whether an address can be listened on, found by trying, and which one could be instead."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Iterable

from leveret.node.configuration.sections import AMQP_PORT
from leveret.transport.identity import Address

PRIVILEGED_BELOW = 1024
_LOOKS_MAX = 50
"""Ports that are tried before a free one is named without having been tried."""


def trouble_with(address: Address, *, is_shared: bool = False) -> int | None:
    """Return the errno of listening on an address for a moment; None if it works.

    is_shared: those who listen there and share it are no trouble.
    """
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        socket.create_server(tuple(address), family=family, reuse_port=is_shared).close()
    except OSError as error:
        return error.errno
    return None


def free_port(after: int, *, step: int = 1, needs: Callable[[int], Iterable[Address]]) -> int:
    """Return the next port behind `after` for which all the addresses that it needs are free."""
    first = max(after + step, AMQP_PORT) if after < PRIVILEGED_BELOW else after + step
    for port in range(first, min(first + _LOOKS_MAX * step, 65_000), step):
        if all(trouble_with(address) is None for address in needs(port)):
            return port
    return first


def free_address(instead_of: Address) -> Address:
    """Return an address like one that cannot be had, which can."""
    host, port = instead_of
    if trouble_with(instead_of) == errno.EADDRNOTAVAIL:
        host, port = "127.0.0.1", port - 1
    return Address(host, free_port(port, needs=lambda one: [Address(host, one)]))
