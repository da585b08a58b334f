"""The broker's URL as Celery's users write it, for `leveret.client`. Pure."""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterable, Mapping
from typing import Final
from urllib.parse import urlencode

from leveret.tasks.exceptions import ImproperlyConfigured

DEFAULT: Final = "amqp://guest:guest@localhost:5672//"
_SCHEMES: Final = {"amqp": "amqp", "pyamqp": "amqp", "amqps": "amqps", "librabbitmq": "amqp"}
_REPLIES: Final = frozenset({"rpc", "amqp", "amqps", "pyamqp", "leveret", "disabled"})
"""Ways to write that the broker keeps results."""
_STORES: Final = frozenset(
    {
        *("arangodb", "azureblockblob", "cache", "cassandra", "consul", "cosmosdbsql"),
        *("couchbase", "couchdb", "database", "db", "django-cache", "django-db", "dynamodb"),
        *("elasticsearch", "file", "filesystem", "gcs", "gs", "mongodb", "redis", "rediss"),
        *("riak", "s3", "sentinel"),
    }
)
"""Stores that a project may name, because Celery has them."""

DJANGO_DB: Final = "django-db"

_TLS: Final = {
    "ca_certs": "cacertfile",
    "certfile": "certfile",
    "keyfile": "keyfile",
    "server_hostname": "server_name_indication",
}
"""Options of `broker_use_ssl`, and the URL's parameters that say the same."""
_TLS_PASSED_OVER: Final = {"ssl_version", "do_handshake_on_connect", "suppress_ragged_eofs"}
_UNVERIFIED: Final = (ssl.CERT_NONE, "CERT_NONE", "none")


def broker_urls(written: object) -> list[str]:
    """Return the URLs of one or several brokers, which may stand in one text with `;` between.

    Raises:
        ImproperlyConfigured: one of them is of another kind of broker.

    Examples:
        >>> broker_urls("pyamqp://ann:pw@a//;b:5673")
        ['amqp://ann:pw@a/%2F', 'amqp://b:5673/%2F']
    """
    parts: Iterable[object] = written if isinstance(written, list | tuple) else [written or DEFAULT]
    urls = [one.strip() for part in parts for one in str(part).split(";") if one.strip()]
    return [_broker_url(url) for url in urls or [DEFAULT]]


def _broker_url(url: str) -> str:
    scheme, separator, rest = url.partition("://")
    if not separator:
        scheme, rest = "amqp", url
    known = _SCHEMES.get(scheme.lower())
    if known is None:
        raise ImproperlyConfigured(
            f"the broker URL begins with {scheme}://, but tasks need a broker that speaks AMQP. "
            "Set broker_url to your Leveret node, such as amqp://guest:guest@localhost:5672//"
        )
    place, slash, path = rest.partition("/")
    path, mark, query = path.partition("?")
    if not slash or path in {"", "/"}:
        # kombu's `//`, and no path at all, are the virtual host "/".
        path = "%2F"
    return f"{known}://{place}/{re.sub('/', '%2F', path)}{mark}{query}"


def with_parameters(url: str, tls: object = None, **given: object) -> str:
    """Return a broker's URL with what settings say of the connection; the URL itself goes before.

    tls: as `broker_use_ssl`: whether, or a dictionary such as {"ca_certs": "ca.pem"}.

    Raises:
        ImproperlyConfigured: an option of TLS is not known.

    Examples:
        >>> with_parameters("amqp://a/%2F", {"ca_certs": "ca.pem"}, heartbeat=10)
        'amqps://a/%2F?heartbeat=10&cacertfile=ca.pem'
    """
    if tls:
        url = re.sub("^amqp:", "amqps:", url)
        given.update(_of_tls(tls if isinstance(tls, Mapping) else {}))
    address, _, query = url.partition("?")
    known = {pair.partition("=")[0] for pair in query.split("&")}
    added = urlencode({name: value for name, value in given.items() if name not in known})
    query = "&".join(part for part in (query, added) if part)
    return f"{address}?{query}" if query else address


def _of_tls(options: Mapping[str, object]) -> dict[str, object]:
    found: dict[str, object] = {}
    for name, value in options.items():
        if name == "cert_reqs":
            found["verify"] = "verify_none" if value in _UNVERIFIED else "verify_peer"
        elif name in _TLS:
            if value is not None:
                found[_TLS[name]] = value
        elif name not in _TLS_PASSED_OVER:
            raise ImproperlyConfigured(
                f"broker_use_ssl: {name!r} is not known; the known options are: cert_reqs, "
                f"{', '.join(_TLS)}"
            )
    return found


def store_of(written: object) -> str | None:
    """Return the store that `result_backend` names, if it isn't the broker, which keeps results.

    Raises:
        ImproperlyConfigured: it names none that Celery has.

    Examples:
        >>> store_of("redis://localhost"), store_of("rpc://")
        ('redis', None)
    """
    if isinstance(written, list | tuple):  # a comma too many, which Celery lets pass
        written = written[0] if written else None
    scheme = str(written or "rpc").partition(":")[0].lower()
    if scheme in _REPLIES:
        return None
    if re.match(r"django_celery_results\..*\bDatabaseBackend$", str(written)):
        return DJANGO_DB
    if scheme.partition("+")[0] not in _STORES and "." not in scheme:  # or a class by its name
        raise ImproperlyConfigured(
            f"Leveret does not support the result_backend {scheme!r}. Set it to 'rpc://' to keep "
            "results in the broker"
        )
    return scheme


def check_backend(written: object) -> bool:
    """Return whether the setting `result_backend` asks for results.

    Raises:
        ImproperlyConfigured: it isn't valid.
    """
    store_of(written)
    return bool(written) and not str(written).lower().startswith("disabled")
