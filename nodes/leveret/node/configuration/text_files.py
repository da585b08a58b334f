"""The text of files that people write, in whatever encoding their editor marked it. Pure."""

from __future__ import annotations

import codecs
import json


def text_of(octets: bytes) -> str:
    """Return the text of a file: UTF-8, or UTF-16 and UTF-32, with a byte order mark or without.

    Raises:
        ValueError: it is in another encoding; the text names the line.
    """
    try:
        # Text whose first characters are ASCII shows its encoding by its zeros, as JSON does.
        return octets.decode(json.detect_encoding(octets))
    except UnicodeDecodeError as error:
        line = octets.count(b"\n", 0, error.start) + 1
        raise ValueError(
            f"line {line} is not UTF-8 (byte 0x{octets[error.start]:02x}); save the file as UTF-8"
        ) from None


def problem_with(octets: bytes) -> str | None:
    """Return why OpenSSL cannot use the content of a PEM file, and what to do, if it shows."""
    if b"-----BEGIN " not in octets:
        return (
            "the file is not in PEM format, which is plain text with -----BEGIN; convert it with"
            " openssl, or save it as UTF-8"
        )
    if octets.startswith(codecs.BOM_UTF8):
        return "the file begins with a byte order mark; save it without one"
    if b"BEGIN ENCRYPTED PRIVATE KEY" in octets or b"4,ENCRYPTED" in octets:
        return (
            "the key is protected by a pass phrase, which a node cannot ask for; remove the pass "
            "phrase with: openssl pkey -in FILE -out NEW"
        )
    return None
