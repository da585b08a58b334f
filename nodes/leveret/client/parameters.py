"""The query parameters of a broker's URL.

They are those that RabbitMQ's clients take, with their meaning there. URLs are also copied from
programs with pika and aio-pika: what these call by another name is taken by that name, and how
they try again is passed over, since a robust connection does that by itself. Whatever else is not
known is refused: a parameter that is misspelt and ignored would be missed much later.
"""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl

from .core.login import MECHANISMS
from .errors import InvalidUrl

CONNECT_TIMEOUT_S: Final = 10.0
_KNOWN: Final = (
    "heartbeat",
    "frame_max",
    "channel_max",
    "connection_timeout",
    "auth_mechanism",
    "cacertfile",
    "certfile",
    "keyfile",
    "password",
    "verify",
    "server_name_indication",
    "name",
)
_OTHER_NAMES: Final = {
    "auth": "auth_mechanism",
    "cafile": "cacertfile",
    "heartbeat_interval": "heartbeat",
}
_TIMEOUTS: Final = ("stack_timeout", "socket_timeout", "timeout")
"""What pika and aio-pika call `connection_timeout`, in seconds; the first that is there counts."""
_PASSED_OVER: Final = frozenset(
    {
        # For a server, or always so.
        "fail_if_no_peer_cert",
        "customize_hostname_check",
        # How others try again, and wait.
        "blocked_connection_timeout",
        "connection_attempts",
        "fail_fast",
        "locale",
        "reconnect_interval",
        "retry_delay",
        "tcp_options",
    }
)
_INSTEAD: Final = {
    "cadata": "save the certificate in a file, and use cacertfile=…",
    "capath": "save the certificates in one file, and use cacertfile=…",
    "client_properties": "to give the connection a name, use name=…",
    "depth": "Python does not limit the length of certificate chains; remove this parameter",
    "ssl_options": "use cacertfile=…&certfile=…&keyfile=…, or pass an SSL context as tls",
}
_MOST: Final = {"heartbeat": 65_535, "channel_max": 65_535, "frame_max": (1 << 32) - 1}
"""What fits the wire; more than that means the same."""
FRAME_MIN: Final = 4_096
"""What every peer must accept, so no limit may be lower. Spec: AMQP 0-9-1, 1.4.2.6."""


class Parameters:
    """What the part of a URL behind `?` says.

    Examples:
        >>> Parameters("heartbeat=30&socket_timeout=2.5").connect_timeout_s
        2.5
    """

    def __init__(self, query: str) -> None:
        """Raises InvalidUrl if it is malformed, or says what is not known."""
        try:
            pairs = parse_qsl(query, strict_parsing=True) if query else []
        except ValueError as error:
            raise InvalidUrl(f"the URL's parameters are malformed: {error}") from None
        self._values: dict[str, str] = {}
        mechanisms: list[str] = []
        for given, value in pairs:
            name = _OTHER_NAMES.get(given, given)
            if name in _INSTEAD:
                raise InvalidUrl(f"the URL's parameter {name!r} is not supported: {_INSTEAD[name]}")
            if name not in (*_KNOWN, *_TIMEOUTS, *_PASSED_OVER, "no_verify_ssl"):
                raise InvalidUrl(
                    f"the URL's parameter {name!r} is not known; the known parameters are: "
                    f"{', '.join(_KNOWN)}"
                )
            self._values[name] = value
            if name == "auth_mechanism":
                mechanisms.append(_mechanism(value))
        self.mechanisms = tuple(mechanisms) or ("PLAIN",)
        """Those to log in with, the preferred one first."""
        self.connect_timeout_s = self._connect_timeout_s()
        self.heartbeat_s = self._number("heartbeat", 60)
        self.channel_max = self._number("channel_max", 0)
        self.frame_max = self._number("frame_max", 131_072)
        if 0 < self.frame_max < FRAME_MIN:
            raise InvalidUrl(f"frame_max must be 0 (no limit) or at least {FRAME_MIN}")
        self.name = self._values.get("name", "")
        self.server_name = self._values.get("server_name_indication")
        """The name that the broker's certificate is to have, if it is not the host's."""
        if self.server_name == "disable":
            self.server_name = ""
        if self._values.get("verify", "verify_peer") not in {"verify_peer", "verify_none"}:
            raise InvalidUrl(
                f"verify must be verify_peer or verify_none, not {self._values['verify']!r}"
            )

    def tls_context(self) -> ssl.SSLContext:
        """The TLS context that they ask for.

        Raises:
            InvalidUrl: a file cannot be used.
        """
        given = self._values
        try:
            context = ssl.create_default_context(cafile=given.get("cacertfile"))
        except OSError as error:
            raise self._unusable("cacertfile", error) from None
        if self.server_name == "":
            context.check_hostname = False
        if given.get("verify") == "verify_none" or given.get("no_verify_ssl", "0") != "0":
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        if "certfile" in given:
            # Without a pass phrase, one that is needed would be asked for at the terminal.
            phrase = given.get("password", "")
            try:
                context.load_cert_chain(given["certfile"], given.get("keyfile"), phrase)
            except OSError as error:
                is_missing = "keyfile" in given and Path(given["certfile"]).exists()
                raise self._unusable("keyfile" if is_missing else "certfile", error) from None
        return context

    def _unusable(self, name: str, error: OSError) -> InvalidUrl:
        """Why a file cannot be used, and what to do."""
        text = f"{name}={self._values[name]} cannot be read: "
        if not isinstance(error, ssl.SSLError):
            return InvalidUrl(f"{text}{error.strerror}")
        if error.reason == "KEY_VALUES_MISMATCH":
            return InvalidUrl(f"{text}the key belongs to another certificate")
        if name == "cacertfile":
            return InvalidUrl(f"{text}it contains no certificate in PEM format")
        return InvalidUrl(
            f"{text}it is not in PEM format, or the pass phrase is wrong (password=…)"
            if "keyfile" in self._values
            else f"{text}it must also contain the private key, or set keyfile=… to the key's file"
        )

    def _connect_timeout_s(self) -> float:
        for name in _TIMEOUTS:
            if name in self._values:
                try:
                    seconds = float(self._values[name])
                except ValueError:
                    seconds = -1
                if not 0 < seconds < float("inf"):
                    raise InvalidUrl(
                        f"{name} must be a number of seconds, not {self._values[name]!r}"
                    )
                return seconds
        return self._number("connection_timeout", 0) / 1000 or CONNECT_TIMEOUT_S

    def _number(self, name: str, default: int) -> int:
        text = self._values.get(name)
        if text is None:
            return default
        if not text.isascii() or not text.isdigit():
            raise InvalidUrl(f"{name} must be a whole number, not {text!r}")
        return min(int(text), _MOST.get(name, int(text)))


def _mechanism(text: str) -> str:
    if text.upper() not in MECHANISMS:
        names = [mechanism.lower() for mechanism in MECHANISMS]
        raise InvalidUrl(
            f"auth_mechanism must be {', '.join(names[:-1])} or {names[-1]}, not {text.lower()!r}"
        )
    return text.upper()
