"""Why a transport failed, in words, and what to do about it.

What the system or OpenSSL says comes first, for those who search for it.
"""

from __future__ import annotations

import os
import re
import ssl
from typing import Final

_DO: Final = {
    "WRONG_VERSION_NUMBER": (
        "the port does not use TLS: change the URL to amqp://, or use the broker's TLS port "
        "(usually 5671)"
    ),
    "UNSUPPORTED_PROTOCOL": "the broker supports only TLS versions that are too old for"
    " this program",
    "ALERT_PROTOCOL_VERSION": "the broker supports none of the TLS versions that this program"
    " allows",
    "ALERT_HANDSHAKE_FAILURE": "the broker requires a client certificate (certfile=… and keyfile=…"
    " in the URL), or has no cipher in common with this program",
    "ALERT_CERTIFICATE_REQUIRED": "the broker requires a client certificate: add certfile=… and"
    " keyfile=… to the URL",
    "ALERT_UNKNOWN_CA": "the broker does not trust the authority that signed your certificate"
    " (certfile in the URL)",
    "ALERT_CERTIFICATE_EXPIRED": "your certificate (certfile in the URL) has expired",
    "ALERT_BAD_CERTIFICATE": "the broker does not accept your certificate (certfile in the URL)",
    "ALERT_CERTIFICATE_UNKNOWN": "the broker does not accept your certificate (certfile in the"
    " URL)",
}
"""By the end of OpenSSL's names; an alert is what the broker told us."""
_EXPIRED: Final = 10
_NOT_YET_VALID: Final = 9
_OTHER_NAMES: Final = frozenset({62, 64})
"""The certificate is for another host or address. These are OpenSSL's X509_V_ERR_ numbers."""
_DETAILS: Final = re.compile(r"^\[[^\]]*\] | \(_ssl\.c:\d+\)$")


def reason_of(error: BaseException) -> str:
    """Why a transport failed.

    Examples:
        >>> reason_of(ConnectionRefusedError(111, "Connection refused"))
        'Connection refused'
    """
    if isinstance(error, BaseExceptionGroup):
        return ", ".join(dict.fromkeys(reason_of(one) for one in error.exceptions))
    if isinstance(error, ssl.SSLError):
        return _of_tls(error)
    if isinstance(error, TimeoutError) and not error.errno:
        return "no answer in time"
    if isinstance(error, OSError) and (error.errno or 0) > 0:
        return os.strerror(error.errno or 0)  # without the words that trio puts around it
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    if error.__cause__ is not None:
        return reason_of(error.__cause__)
    if type(error).__name__ in {"BrokenResourceError", "ClosedResourceError"}:
        return "the connection broke"
    return str(error) or type(error).__name__


def _of_tls(error: ssl.SSLError) -> str:
    said = _DETAILS.sub("", error.strerror or str(error))
    if isinstance(error, ssl.SSLCertVerificationError):
        do = _about_certificate(error.verify_code)
    elif isinstance(error, ssl.SSLEOFError):
        do = "the broker closed the connection during the TLS handshake; its log may say why"
    else:
        reason = error.reason or ""
        _, is_alert, alert = reason.partition("ALERT_")
        do = _DO.get(is_alert + alert or reason, "")
    return f"{said.rstrip('.')}. {do[:1].upper()}{do[1:]}" if do else said


def _about_certificate(verify_code: int) -> str:
    if verify_code == _EXPIRED:
        return "the broker needs a new one"
    if verify_code == _NOT_YET_VALID:
        return "the clock of this machine or of the broker may be wrong"
    if verify_code in _OTHER_NAMES:
        return (
            "connect to a host name that is in the certificate, or add such a name to the URL: "
            "server_name_indication=…"
        )
    return "if you trust its authority, add the authority's file to the URL: cacertfile=…"
