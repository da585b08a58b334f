"""TLS for clients."""

from __future__ import annotations

import logging
import re
import ssl
from dataclasses import replace
from typing import TYPE_CHECKING, Final

import trio

from .configuration.text_files import problem_with

if TYPE_CHECKING:
    from pathlib import Path

    from .configuration.sections import AmqpSection

log = logging.getLogger(__name__)

LOOK_EVERY_S: Final = 10.0
"""How often it is looked whether the files are others."""

_PEM_LABEL: Final = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----")
_VERSIONS: Final = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}
_VERIFY = {
    "none": ssl.CERT_NONE,
    "optional": ssl.CERT_OPTIONAL,
    "required": ssl.CERT_REQUIRED,
}


def server_context(config: AmqpSection) -> ssl.SSLContext:
    """Return what the TLS listeners show and demand.

    Raises:
        OSError: a file cannot be read, or is not what it should be (ssl.SSLError).
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    versions = [_VERSIONS[name] for name in config.tls_versions]
    context.minimum_version, context.maximum_version = min(versions), max(versions)
    if config.tls_ciphers:
        context.set_ciphers(config.tls_ciphers)
    assert config.tls_certificate is not None, "checked when the configuration was read"
    for path in _files(config):
        if problem := problem_with(path.read_bytes()):
            raise ssl.SSLError(0, f"{path}: {problem}")
    context.load_cert_chain(config.tls_certificate, config.tls_key)
    if config.tls_ca is not None:
        context.load_verify_locations(config.tls_ca)
    if config.tls_crl is not None:
        # OpenSSL would trust a certificate in this file as an authority.
        if set(_PEM_LABEL.findall(config.tls_crl.read_bytes())) != {b"X509 CRL"}:
            problem = "the file must contain revocation lists (BEGIN X509 CRL), and nothing else"
            raise ssl.SSLError(0, f"{config.tls_crl}: {problem}")
        context.load_verify_locations(config.tls_crl)
    if context.cert_store_stats()["crl"]:
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    context.verify_mode = _VERIFY[config.tls_verify]
    return context


def _files(config: AmqpSection) -> list[Path]:
    paths = config.tls_certificate, config.tls_key, config.tls_ca, config.tls_crl
    return [path for path in paths if path is not None]


class ClientCertificates:
    """What new TLS connections are shown; it follows the files, and open connections stay.

    Files that cannot be used change nothing: what was read before stays in force.
    """

    def __init__(self, config: AmqpSection, *, has_websockets: bool = False) -> None:
        """Read the files.

        has_websockets: MQTT or STOMP clients connect to the HTTPS port, too.

        Raises:
            OSError: one cannot be read, or is not what it should be (ssl.SSLError).
        """
        self._config = config
        # Browsers have passwords. So HTTPS only asks for a certificate, and `/ws` requires it.
        is_asked = has_websockets and config.tls_verify != "none"
        self._https_config = replace(config, tls_verify="optional" if is_asked else "none")
        self._load()

    def context(self) -> ssl.SSLContext:
        """Return what the next connection is shown and asked for."""
        return self._context

    def https_context(self) -> ssl.SSLContext:
        """Return the same for the management port."""
        return self._https_context

    def reload(self) -> None:
        """Read the files again.

        Raises:
            OSError: as at first; nothing changes.
        """
        self._load()
        log.info("the node now uses the new TLS certificates for its client connections")

    def _load(self) -> None:
        self._looked_at = self._marks()
        https = server_context(self._https_config)
        https.set_alpn_protocols(["h2", "http/1.1"])
        self._context, self._https_context = server_context(self._config), https

    async def follow(self) -> None:
        """Read the files again whenever they are others, until cancelled."""
        while True:
            await trio.sleep(LOOK_EVERY_S)
            # While a certificate and its key are replaced one by one they do not fit: the second
            # change is looked at too.
            if self._marks() != self._looked_at:
                try:
                    self.reload()
                except OSError as error:
                    # A stack would say no more.
                    log.error(  # noqa: TRY400
                        "cannot use the new certificates, so the node keeps the old ones",
                        extra={"error": str(error)},
                    )

    def _marks(self) -> list[tuple[int, int, int] | None]:
        """Return what differs when a file is another one."""
        marks: list[tuple[int, int, int] | None] = []
        for path in _files(self._config):
            try:
                found = path.stat()
            except OSError:
                found = None
            marks.append(
                None if found is None else (found.st_ino, found.st_mtime_ns, found.st_size)
            )
        return marks
