"""Signed messages: workers run only what somebody has signed whose certificate they have.

    app.conf.update(task_serializer="auth", accept_content=["auth"], …)
    app.setup_security()

The wire is Celery's: signer, signature, how the value is written, and the value, in base64. What is
signed are the octets of the value, so nothing is read before it is known to be genuine.
"""

from __future__ import annotations

import binascii
from base64 import b64decode, b64encode
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.padding import MGF1, PSS
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, RSAPublicKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509 import Certificate, load_pem_x509_certificate

from . import clock, content
from .configuration import Configuration
from .exceptions import ImproperlyConfigured, SecurityError

NAME: Final = "auth"
_BETWEEN: Final = b"\x00\x01"
_CERTIFICATE: Final = b"-----BEGIN CERTIFICATE"


def name_of(certificate: Certificate) -> bytes:
    """Return what messages call a signer: its issuer and its number."""
    issuer = " ".join(str(part.value) for part in certificate.issuer)
    return f"{issuer} {certificate.serial_number}".encode()


class Signing:
    """Writes values with a signature, and reads those of known signers.

    signers: certificates that are trusted. accept: content types that a signed value may have.
    """

    def __init__(
        self,
        key: RSAPrivateKey,
        certificate: Certificate,
        signers: Iterable[Certificate],
        *,
        digest: hashes.HashAlgorithm,
        serializer: str,
        accept: frozenset[str],
    ) -> None:
        self._key = key
        self._signer = name_of(certificate)
        self._signers = {name_of(one): one for one in signers}
        self._digest = digest
        self._padding = PSS(MGF1(digest), PSS.MAX_LENGTH)
        self._serializer = serializer
        self._accept = accept

    def encode(self, value: object) -> bytes:
        """Return a value with its signature."""
        kind, encoding, body = content.encode(value, self._serializer)
        signature = self._key.sign(body, self._padding, self._digest)
        parts = (
            b64encode(self._signer),
            b64encode(signature),
            kind.encode(),
            encoding.encode(),
            body,
        )
        return b64encode(_BETWEEN.join(parts))

    def decode(self, message: bytes) -> Any:
        """Return the value of a message.

        Raises:
            SecurityError: it is not signed, or by nobody who is trusted.
        """
        try:
            signer, signature, kind, _, body = b64decode(message).split(_BETWEEN, 4)
            name, signature = b64decode(signer), b64decode(signature)
        except (ValueError, binascii.Error):
            raise SecurityError("the message is not signed") from None
        certificate = self._signers.get(name)
        if certificate is None:
            raise SecurityError(
                f"the message was signed by {name.decode(errors='replace')!r}, but "
                "security_cert_store has no certificate for this signer"
            )
        check_time(certificate)
        public = certificate.public_key()
        assert isinstance(public, RSAPublicKey), "others are not read"
        try:
            public.verify(signature, body, self._padding, self._digest)
        except InvalidSignature:
            raise SecurityError("the message's digital signature is invalid") from None
        return content.decode(kind.decode(errors="replace"), body, self._accept)


def check_time(certificate: Certificate) -> None:
    """Raise SecurityError if a certificate is over."""
    if clock.now() >= certificate.not_valid_after_utc:
        raise SecurityError(f"the certificate {name_of(certificate).decode()!r} has expired")


def set_up(
    conf: Configuration,
    *,
    key: str | None,
    key_password: str | bytes | None,
    cert: str | None,
    store: str | None,
    digest: str | None,
    serializer: str,
    allowed: Iterable[str],
) -> None:
    """Make the serializer `auth` known, with the files that the settings name.

    Raises:
        ImproperlyConfigured: a setting or a file is missing, or not what it should be.
    """
    if conf.task_serializer != NAME or set(conf.accept_content) != {NAME}:
        raise ImproperlyConfigured(
            "setup_security() works only if the app signs every message and refuses unsigned "
            "ones. Set task_serializer='auth' and accept_content=['auth']"
        )
    places = {
        "security_key": key or conf.security_key,
        "security_certificate": cert or conf.security_certificate,
        "security_cert_store": store or conf.security_cert_store,
    }
    missing = [name for name, place in places.items() if not place]
    if missing:
        raise ImproperlyConfigured(
            "setup_security() does not know where the key or the certificates are: set "
            f"{', '.join(missing)}"
        )
    name = str(digest or conf.security_digest).strip().upper()
    algorithm = getattr(hashes, name, None)
    if not isinstance(algorithm, type) or not issubclass(algorithm, hashes.HashAlgorithm):
        raise ImproperlyConfigured(
            f"security_digest must be a name such as 'sha256', not {name.lower()!r}"
        )
    signing = Signing(
        _key(str(places["security_key"]), key_password or conf.security_key_password),
        _certificate(Path(str(places["security_certificate"]))),
        _certificates(str(places["security_cert_store"])),
        digest=algorithm(),
        serializer=serializer,
        accept=content.accepted([serializer, *allowed]),
    )
    content.register(
        content.Serializer(NAME, "application/data", "utf-8", signing.encode, signing.decode)
    )
    if not conf.is_set("result_serializer"):
        conf.result_serializer = NAME  # callers read nothing else, either
    elif conf.result_serializer not in (conf.result_accept_content or conf.accept_content):
        raise ImproperlyConfigured(
            "the app accepts only signed results, but result_serializer is "
            f"{conf.result_serializer!r}. Set result_serializer='auth', or allow unsigned results "
            "with result_accept_content"
        )


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes().removeprefix(b"\xef\xbb\xbf")
    except OSError as error:
        raise ImproperlyConfigured(f"{path} cannot be read: {error.strerror}") from None


def _key(path: str, password: str | bytes | None) -> RSAPrivateKey:
    secret = password.encode() if isinstance(password, str) else password
    try:
        found = load_pem_private_key(_read(Path(path)), secret or None)
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(
            f"security_key: {path} is not a key in PEM format, or security_key_password is wrong: "
            f"{error}"
        ) from None
    if not isinstance(found, RSAPrivateKey):
        raise ImproperlyConfigured(
            f"security_key: {path} is not an RSA key, but Celery's message format needs one"
        )
    return found


def _certificate(path: Path) -> Certificate:
    try:
        found = load_pem_x509_certificate(_read(path))
    except ValueError as error:
        raise ImproperlyConfigured(f"{path} is not a certificate in PEM format: {error}") from None
    if not isinstance(found.public_key(), RSAPublicKey):
        raise ImproperlyConfigured(f"{path} is not a certificate for an RSA key")
    return found


def _certificates(pattern: str) -> list[Certificate]:
    """Those in a folder, or in the files of a pattern; other files there are let be."""
    folder = Path(pattern)
    paths = folder.iterdir() if folder.is_dir() else folder.parent.glob(folder.name)
    found = [_certificate(path) for path in paths if path.is_file() and _CERTIFICATE in _read(path)]
    if not found:
        raise ImproperlyConfigured(f"security_cert_store: there is no certificate in {pattern}")
    for one in found:
        try:
            check_time(one)
        except SecurityError as error:
            raise ImproperlyConfigured(f"security_cert_store: {error}") from None
    return found
