"""The SSL contexts for client connections, and the reloading of their certificates."""

from __future__ import annotations

import logging
import re
import ssl
from dataclasses import replace
from typing import TYPE_CHECKING, Final

import trio

from .configuration.text_files import find_pem_problem

if TYPE_CHECKING:
    from pathlib import Path

    from .configuration.sections import AmqpSection, ManagementSection

log = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 10.0
"""How often to check whether the certificate files have changed."""

_PEM_LABEL: Final = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----")
_VERSIONS: Final = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}
_VERIFY_MODES = {
    "none": ssl.CERT_NONE,
    "optional": ssl.CERT_OPTIONAL,
    "required": ssl.CERT_REQUIRED,
}


def server_context(config: AmqpSection) -> ssl.SSLContext:
    """Create the SSL context for the TLS listeners.

    Raises:
        OSError: a file cannot be read, or is invalid (ssl.SSLError).
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    versions = [_VERSIONS[name] for name in config.tls_versions]
    context.minimum_version, context.maximum_version = min(versions), max(versions)
    if config.tls_ciphers:
        context.set_ciphers(config.tls_ciphers)
    assert config.tls_certificate is not None, "checked when the configuration was read"
    for path in _tls_file_paths(config):
        if problem := find_pem_problem(
            path.read_bytes(), has_password=bool(config.tls_key_password)
        ):
            raise ssl.SSLError(0, f"{path}: {problem}")
    try:
        context.load_cert_chain(config.tls_certificate, config.tls_key, config.tls_key_password)
    except ssl.SSLError as error:
        if config.tls_key_password:  # OpenSSL says only "PEM lib".
            problem = f"{error}; check that tls_key_password is the pass phrase of {config.tls_key}"
            raise ssl.SSLError(0, problem) from None
        raise
    if config.tls_ca is not None:
        context.load_verify_locations(config.tls_ca)
    if config.tls_crl is not None:
        # Refuse anything but revocation lists, because OpenSSL would trust a certificate in this
        # file as a certificate authority.
        if set(_PEM_LABEL.findall(config.tls_crl.read_bytes())) != {b"X509 CRL"}:
            problem = "the file must contain revocation lists (BEGIN X509 CRL), and nothing else"
            raise ssl.SSLError(0, f"{config.tls_crl}: {problem}")
        context.load_verify_locations(config.tls_crl)
    if context.cert_store_stats()["crl"]:
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    context.verify_mode = _VERIFY_MODES[config.tls_verify]
    return context


def _tls_file_paths(config: AmqpSection) -> list[Path]:
    paths = config.tls_certificate, config.tls_key, config.tls_ca, config.tls_crl
    return [path for path in paths if path is not None]


class ClientCertificates:
    """The SSL contexts for client connections, reloaded when the certificate files change.

    A reload doesn't affect open connections. If the new files are unusable, the old contexts stay
    in use.
    """

    def __init__(
        self, config: AmqpSection, management: ManagementSection, *, has_websockets: bool
    ) -> None:
        """Read the files.

        has_websockets: MQTT or STOMP clients connect to the HTTPS port, too.

        Raises:
            OSError: a file cannot be read, or is invalid (ssl.SSLError).
        """
        self._config = config
        # Browsers log in with passwords, so the client certificate is optional for HTTPS. The
        # WebSocket endpoint `/ws` checks for it separately.
        requests_certificate = has_websockets and config.tls_verify != "none"
        self._https_config = replace(
            config, tls_verify="optional" if requests_certificate else "none"
        )
        if management.tls_certificate is not None:
            self._https_config = replace(
                self._https_config,
                tls_certificate=management.tls_certificate,
                tls_key=management.tls_key,
                tls_key_password=management.tls_key_password,
            )
        if config.tls_certificate is None or config.tls_key is None:  # only HTTPS uses TLS
            self._config = self._https_config
        self._load_contexts()

    def context(self) -> ssl.SSLContext:
        """Return the SSL context for a new client connection."""
        return self._context

    def https_context(self) -> ssl.SSLContext:
        """Return the SSL context for a new connection to the management port."""
        return self._https_context

    def reload(self) -> None:
        """Read the files again.

        Raises:
            OSError: a file is unreadable or invalid; the old contexts stay in use.
        """
        self._load_contexts()
        log.info("the node now uses the new TLS certificates for its client connections")

    def _load_contexts(self) -> None:
        self._loaded_signatures = self._file_signatures()
        https = server_context(self._https_config)
        https.set_alpn_protocols(["h2", "http/1.1"])
        self._context, self._https_context = server_context(self._config), https

    async def watch_files(self) -> None:
        """Reload the files whenever they change, until cancelled."""
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            # If the certificate and key are replaced one at a time, the first reload fails. The
            # second change then triggers another reload.
            if self._file_signatures() != self._loaded_signatures:
                try:
                    self.reload()
                except OSError as error:
                    # A traceback would add nothing.
                    log.error(  # noqa: TRY400
                        "cannot use the new certificates, so the node keeps the old ones",
                        extra={"error": str(error)},
                    )

    def _file_signatures(self) -> list[tuple[int, int, int] | None]:
        """Return the inode, modification time and size of each file; None for a missing file."""
        signatures: list[tuple[int, int, int] | None] = []
        for path in (*_tls_file_paths(self._config), *_tls_file_paths(self._https_config)):
            try:
                status = path.stat()
            except OSError:
                status = None
            signatures.append(
                None if status is None else (status.st_ino, status.st_mtime_ns, status.st_size)
            )
        return signatures
