"""Which hosts a node's processors may call: those that its administrator lists. Pure.

A name that is listed may lead to any public address.  An address that is not public (of this
machine, a private network, a link) must be listed itself, whatever name leads to it: names are
answered by somebody else.
"""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address, ip_network
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from ipaddress import IPv4Network

    AnAddress = IPv4Address | IPv6Address

PORTS: Final = (80, 443)
"""Of an entry that names none."""
EXPECTED: Final = (
    'expected hosts such as "api.example.com", "*.example.com", "10.1.0.0/16:8080" or "[::1]:8080"'
)
_NAME: Final = re.compile(
    r"(\*\.)?([a-z0-9_]([a-z0-9_-]*[a-z0-9_])?\.)*[a-z0-9_]([a-z0-9_-]*[a-z0-9_])?"
)
_BEHIND_GATEWAY: Final = IPv6Network("64:ff9b::/96")
"""Where gateways have the addresses of IPv4 (RFC 6052)."""


class HostRefused(Exception):
    """The host may not be called; the text says what would allow it."""


class Listed(NamedTuple):
    """An entry: a name, or a network; and a port."""

    text: str
    name: str
    network: IPv4Network | IPv6Network | None
    port: int | None

    def __str__(self) -> str:
        return self.text

    def has_port(self, port: int) -> bool:
        """Say whether it is for a port."""
        return port in PORTS if self.port is None else port == self.port

    def has_name(self, host: str) -> bool:
        """Say whether it is for a name."""
        if self.name.startswith("*."):
            return host.endswith(self.name[1:])
        return bool(self.name) and host == self.name


def parse_host(text: str) -> Listed:
    """Read an entry.

    Raises:
        ValueError: it is none; the text says what was expected.
    """
    host, port = text.strip().lower(), None
    if found := re.fullmatch(r"\[([^\]]*)\](?::([0-9]{1,5}))?", host):
        host, digits = found.groups()
        port = digits and int(digits)
    elif host.count(":") == 1:
        host, _, digits = host.partition(":")
        if not re.fullmatch("[0-9]{1,5}", digits):
            raise ValueError(EXPECTED)
        port = int(digits)
    port = None if port is None else int(port)
    if port is not None and not 0 < port < 65_536:
        raise ValueError(EXPECTED)
    try:
        return Listed(text.strip(), "", ip_network(host, strict=False), port)
    except ValueError:
        host = host.removesuffix(".")
        if found or not _NAME.fullmatch(host) or re.fullmatch(r"[0-9.]*", host):
            raise ValueError(EXPECTED) from None
        return Listed(text.strip(), host, None, port)


def check_name(host: str, port: int, listed: Iterable[Listed]) -> None:
    """Accept or refuse a host as a URL names it, before anybody is asked where it is.

    Raises:
        HostRefused: it is not listed.
    """
    for_port = [one for one in listed if one.has_port(port)]
    address = _address(host)
    if address is None:
        if not any(one.has_name(host.lower().removesuffix(".")) for one in for_port):
            raise _refusal(host, port)
    elif not _is_in(address, for_port):
        raise _refusal(host, port)


def allowed(host: str, port: int, found: Sequence[str], listed: Iterable[Listed]) -> list[str]:
    """Return those of the addresses `found` for a host to which one may connect.

    Raises:
        HostRefused: there is none.
    """
    listed = list(listed)
    check_name(host, port, listed)
    for_port = [one for one in listed if one.has_port(port)]
    is_name = _address(host) is None
    good = [
        text
        for text in found
        if (address := _address(text)) is not None
        and (_is_in(address, for_port) or (is_name and is_public(address)))
    ]
    if not good:
        addresses = ", ".join(found) or "(none)"
        raise HostRefused(
            f"processors may call only public addresses, but the host {host} resolves to "
            f"{addresses}. To allow the call, add that IP address to the setting "
            "processors.web_hosts"
        )
    return good


def is_public(address: AnAddress) -> bool:
    """Say whether an address is one of the Internet, and of one host."""
    inner = _within(address)
    if inner is not None:
        return is_public(inner)
    is_local = isinstance(address, IPv6Address) and address.is_site_local
    return address.is_global and not (address.is_multicast or address.is_reserved or is_local)


def _within(address: AnAddress) -> IPv4Address | None:
    """Return the address of IPv4 to which one of IPv6 leads, if it is such a one."""
    if isinstance(address, IPv4Address):
        return None
    if address in _BEHIND_GATEWAY:
        return IPv4Address(int(address) & 0xFFFFFFFF)
    return address.ipv4_mapped or address.sixtofour or (address.teredo or (None, None))[1]


def _is_in(address: AnAddress, listed: Iterable[Listed]) -> bool:
    addresses = [address, _within(address)]
    return any(
        one.network is not None and other is not None and other in one.network
        for one in listed
        for other in addresses
    )


def _address(host: str) -> AnAddress | None:
    try:
        return ip_address(host.partition("%")[0])
    except ValueError:
        return None


def _refusal(host: str, port: int) -> HostRefused:
    entry = f"{f'[{host}]' if ':' in host else host}:{port}"
    return HostRefused(
        f"processors must not call {entry}: to allow it, an administrator can add it to "
        "processors.web_hosts"
    )
