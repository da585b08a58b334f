"""URLs of a broker: `amqp://user:password@host1,host2:5673/vhost?heartbeat=30`.

As RabbitMQ's URI specification has it, with several hosts; `parameters` has the query. A part that
is absent has its usual default; `/` at the end alone names the virtual host of the empty name,
nothing names `/`.
"""

from __future__ import annotations

import ipaddress
import re
import ssl
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple
from urllib.parse import SplitResult, unquote

from .core.login import Login
from .errors import InvalidUrl
from .parameters import Parameters

PORT: Final = 5672
TLS_PORT: Final = 5671

# Of RFC 3986, appendix B: the standard library's urlsplit refuses several hosts with brackets.
_PARTS: Final = re.compile(
    r"(?:([^:/?#]+):)?(?://([^/?#]*))?([^?#]*)(?:\?([^#]*))?(?:#(.*))?", re.DOTALL
)

_SIGN_BEFORE_AT: Final = re.compile(r"://[^/?#]*[/?#].*@", re.DOTALL)
"""One of these signs before an `@`: perhaps it belongs to the password, and is not escaped."""
_PASSWORD: Final = re.compile(r"(?<=://)([^:]*):.*(?=@)", re.DOTALL)
_PASS_PHRASE: Final = re.compile(r"(?<=[?&]password=)[^&#]*")


class Address(NamedTuple):
    """Host and port of one broker.

    Examples:
        >>> str(Address("::1", 5672))
        '[::1]:5672'
    """

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    def certified_as(self, name: str | None) -> str | None:
        """What TLS is to ask for there: `name`, by default the host, nothing for ""."""
        return (name or None) if name is not None else self.host


@dataclass(frozen=True)
class Target:
    """Where to connect to and as whom: what a URL says.

    Examples:
        >>> target = parse_url("amqp://ann:pw@a,b:5673/hares")
        >>> [str(address) for address in target.addresses], target.login.vhost
        (['a:5672', 'b:5673'], 'hares')
    """

    addresses: tuple[Address, ...]
    login: Login = field(repr=False)
    tls: ssl.SSLContext | None
    server_hostname: str | None
    connect_timeout_s: float
    is_doubtful: bool = False
    """What looks like the host may be a part of the password."""


def split(url: str) -> SplitResult:
    """The parts of a URL that may have several hosts.

    Examples:
        >>> split("amqp://ann@[::1],[::2]:5673/hares?heartbeat=30").netloc
        'ann@[::1],[::2]:5673'
    """
    found = _PARTS.fullmatch(url.strip())
    assert found is not None  # any text matches
    scheme, *others = found.groups("")
    return SplitResult(scheme.lower(), *others)


def parse_url(
    url: str | Sequence[str], *, tls: ssl.SSLContext | None = None, name: str = ""
) -> Target:
    """What `url` says; of several URLs the first one counts, the others add their addresses.

    tls: the context for `amqps`, in place of one made from the URL's parameters.
    name: what the broker's lists call the connection, in place of the URL's.

    Raises:
        InvalidUrl: it is malformed.

    Examples:
        >>> parse_url("http://localhost")
        Traceback (most recent call last):
        leveret.client.errors.InvalidUrl: the URL begins with 'http', ...
    """
    if not isinstance(url, str):
        targets = [parse_url(one, tls=tls, name=name) for one in url]
        if not targets:
            raise InvalidUrl("the broker's URL is missing")
        return replace(
            targets[0],
            addresses=merged(target.addresses for target in targets),
            is_doubtful=any(target.is_doubtful for target in targets),
        )
    if not _SIGN_BEFORE_AT.search(url):
        return _parsed(url, tls, name)
    with suppress(InvalidUrl):  # its text may show a part of the password
        return _parsed(url, tls, name)
    raise InvalidUrl(
        "the URL cannot be read. Its password seems to contain '/', '?' or '#'. In a password, "
        "write / as %2F, ? as %3F, # as %23 and @ as %40"
    )


def without_password(url: str, mask: str = "") -> str:
    """A URL that may be shown to anybody.

    All that may belong to the password is hidden; that is too much if the URL has an `@` after its
    host.

    Examples:
        >>> without_password("amqp://ann:pa/s?w@rd@a:5673/hares")
        'amqp://ann@a:5673/hares'
        >>> without_password("amqps://ann:pw@a/?password=phrase&keyfile=a.pem", "***")
        'amqps://ann:***@a/?password=***&keyfile=a.pem'
    """
    shown = f":{mask}" if mask else ""
    url = _PASSWORD.sub(lambda found: found[1] + shown, url)
    return _PASS_PHRASE.sub(lambda _: mask, url)


def _parsed(url: str, tls: ssl.SSLContext | None, name: str) -> Target:
    """What one URL says."""
    parts = split(url)
    if parts.scheme not in {"amqp", "amqps"}:
        raise InvalidUrl(
            f"the URL begins with {parts.scheme!r}, not with 'amqp' or 'amqps'. Write a URL such "
            "as amqp://guest:guest@localhost:5672/"
        )
    if "@" in parts.path and "@" not in parts.netloc:
        raise InvalidUrl("the URL does not contain a host")
    if parts.fragment:
        raise InvalidUrl("the URL contains a '#'; in a password, write it as %23")
    is_secure = parts.scheme == "amqps"
    user, _, hosts = parts.netloc.rpartition("@")
    user, colon, password = user.partition(":")
    parameters = Parameters(parts.query)
    login = Login(
        user=unquote(user) or "guest",
        password=unquote(password) if colon else "guest",
        vhost=_vhost(parts.path),
        mechanisms=parameters.mechanisms,
        identity=unquote(user),
        heartbeat_s=parameters.heartbeat_s,
        frame_max=parameters.frame_max,
        channel_max=parameters.channel_max,
        name=name or parameters.name,
    )
    port = TLS_PORT if is_secure else PORT
    return Target(
        addresses=merged([[_address(host, port) for host in hosts.split(",")]]),
        login=login,
        tls=(tls or parameters.tls_context()) if is_secure else None,
        server_hostname=parameters.server_name,
        connect_timeout_s=parameters.connect_timeout_s,
        is_doubtful="@" in parts.path,
    )


def announced(urls: object, *, is_secure: bool) -> tuple[Address, ...]:
    """The addresses in the broker's `cluster_addresses` that can be connected to from here.

    Examples:
        >>> [str(a) for a in announced(["amqp://10.0.0.2:5672", "amqp://0.0.0.0:1"],
        ...     is_secure=False)]
        ['10.0.0.2:5672']
    """
    scheme = "amqps" if is_secure else "amqp"
    found: list[Address] = []
    for url in urls if isinstance(urls, list) else []:
        if not isinstance(url, str) or not url.startswith(f"{scheme}://"):
            continue
        try:
            addresses = parse_url(url).addresses if not is_secure else _only_hosts(url)
        except InvalidUrl:
            continue
        found += [address for address in addresses if not _is_unspecified(address.host)]
    return tuple(found)


def merged(groups: Iterable[Iterable[Address]]) -> tuple[Address, ...]:
    """All addresses in order, each once.

    Examples:
        >>> len(merged([[Address("a", 1)], [Address("b", 1), Address("a", 1)]]))
        2
    """
    return tuple(dict.fromkeys(address for group in groups for address in group))


def _only_hosts(url: str) -> tuple[Address, ...]:
    hosts = split(url).netloc.rpartition("@")[2]
    return tuple(_address(host, TLS_PORT) for host in hosts.split(","))


def _is_unspecified(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def _address(text: str, port: int) -> Address:
    found = re.fullmatch(r"(?:\[(?P<six>[^\]]*)\]|(?P<name>[^:\[\]]*))(?::(?P<port>\d*))?", text)
    if found is None:
        raise InvalidUrl(f"{text!r} is not a host and port: write host:5672 or [::1]:5672")
    host = unquote(found["six"] or found["name"] or "localhost")
    number = int(found["port"] or port)
    if not 0 < number < 65_536:
        raise InvalidUrl(f"{number} is not a port: ports are 1 to 65535")
    return Address(host, number)


def _vhost(path: str) -> str:
    if path in {"", "//"}:  # two are how Celery's users write it
        return "/"
    if "/" in path[1:]:
        raise InvalidUrl(
            f"the virtual host {path[1:]!r} contains a '/': write each '/' as %2F. For the "
            "default virtual host, write %2F or leave the path empty"
        )
    # One slash and nothing behind it: the empty name for the specification; everybody means "/".
    return unquote(path[1:]) or "/"
