"""STOMP without I/O: octets become frames, and frames octets. Pure.

One frame is kept until it is whole, and none that is larger than allowed; so the memory of a
connection is bounded by that.

Spec: STOMP 1.2, "Augmented BNF" and "Value Encoding".
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from .frames import VERSIONS, Frame, StompError, malformed

HEAD_BYTES_MAX: Final = 128 * 1024
"""Of a command with its headers."""
OTHER_BYTES_MAX: Final = 1024
"""Of the body of a frame that has no message, and so should have none."""

_BLANK_LINE: Final = re.compile(rb"\n\r?\n")
_BEGINNING: Final = re.compile(rb"[^\0\r\n]")
"""Before it are heart-beats, and ends of lines that may follow a frame."""
_LENGTH: Final = re.compile(rb"\ncontent-length:([0-9]+)\n\n")
_ESCAPED: Final = re.compile(r"\\(.?)", re.DOTALL)
_UNESCAPED: Final = {"n": "\n", "c": ":", "\\": "\\", "r": "\r"}
_ESCAPES: Final = str.maketrans({"\n": "\\n", ":": "\\c", "\\": "\\\\", "\r": "\\r"})
_ESCAPES_OF_1_0: Final = str.maketrans({"\n": "\\n", "\r": "\\r"})
"""That version has none; a line end must not become another header all the same."""
_GREETINGS: Final = (b"CONNECT", b"STOMP")


class Failed:
    """The client broke a rule; nothing that comes after it is looked at."""

    def __init__(self, error: StompError) -> None:
        self.error = error


class Decoder:
    """The frames of one client."""

    def __init__(self, message_size_max: int) -> None:
        self.version: str | None = None
        """The highest that both sides speak; empty: there is none; None: CONNECT has not come."""
        self._message_size_max = message_size_max
        self._kept: list[bytes] = []
        self.unfinished_bytes = 0
        """What is here of a frame that is not whole yet."""
        self._needed = 0
        """Octets without which there is no use in looking again; 0: not known."""
        self._awaited = b"\n"
        """Without this octet neither, where `_needed` is not known."""
        self._size_max = HEAD_BYTES_MAX
        """How much may be kept where `_needed` is not known."""
        self._is_deaf = False

    def receive(self, data: bytes) -> list[Frame | Failed]:
        """Return what `data` ends, in order; never raises."""
        if self._is_deaf:
            return []
        if self._kept:
            self._kept.append(data)
            self.unfinished_bytes += len(data)
            if self.unfinished_bytes < self._needed:
                return []
            if (
                not self._needed
                and self.unfinished_bytes <= self._size_max
                and self._awaited not in data
                and b"\0" not in data
            ):
                return []
            data = b"".join(self._kept)
            self._kept = []
        frames: list[Frame | Failed] = []
        try:
            at = self._read(data, frames)
        except StompError as error:
            error.is_end = True
            frames.append(Failed(error))
            self._is_deaf = True
            self.unfinished_bytes = 0
            return frames
        self.unfinished_bytes = len(data) - at
        if self.unfinished_bytes:
            self._kept = [data[at:]]
        return frames

    def _read(self, data: bytes, frames: list[Frame | Failed]) -> int:
        """Read whole frames, and return where the next one begins."""
        at = 0
        while True:
            self._needed, self._awaited, self._size_max = 0, b"\n", HEAD_BYTES_MAX
            found = _BEGINNING.search(data, at)
            if found is None:
                return len(data)
            at = found.start()
            if self.version is None:
                _check_greeting(data[at : at + 8])
            blank = _BLANK_LINE.search(data, at, at + HEAD_BYTES_MAX)
            if blank is None:
                if len(data) - at >= HEAD_BYTES_MAX:
                    raise malformed(
                        f"the headers of a frame are larger than {HEAD_BYTES_MAX} bytes\n"
                    )
                if b"\0" in data[at:]:
                    raise malformed("a frame has no blank line after its headers\n")
                return at
            body_at = blank.end()
            frame = self._head(data[at : blank.start()], body_at - at)
            is_message = frame.command == "SEND"
            size_max = self._message_size_max if is_message else OTHER_BYTES_MAX
            end = self._end_of_body(frame, data, body_at, size_max)
            if end is None:
                if self._needed:
                    self._needed += body_at - at
                else:
                    self._size_max = body_at - at + size_max
                return at
            frame.body = data[body_at:end]
            if self.version is None:
                self.version = _negotiated(frame.headers.get("accept-version", VERSIONS[0]))
            frames.append(frame)
            at = end + 1

    def _end_of_body(self, frame: Frame, data: bytes, body_at: int, size_max: int) -> int | None:
        """Return where the body ends; None: later, for which `_needed` or `_awaited` is set."""
        # As of RabbitMQ, the length that others than SEND give counts for nothing.
        size = frame.number("content-length") if frame.command == "SEND" else None
        if size is None:
            end = data.find(b"\0", body_at)
            if (end if end >= 0 else len(data)) - body_at > size_max:
                raise _too_large(f"above {size_max}", size_max)
            self._awaited = b"\0"
            return None if end < 0 else end
        if size < 0:
            raise malformed(f"header 'content-length' must not be negative, but is {size}\n")
        if size > size_max:
            raise _too_large(str(size), size_max)
        end = body_at + size
        if end >= len(data):
            self._needed = size + 1
            return None
        if data[end]:
            raise malformed(
                "the frame does not end with a NUL byte after its body (content-length is "
                f"{size})\n"
            )
        return end

    def _head(self, head: bytes, size_bytes: int) -> Frame:
        text = head.decode("utf-8", "surrogateescape")
        if "\r" in text:
            text = text.replace("\r\n", "\n").removesuffix("\r")
        command, *lines = text.split("\n")
        has_escapes = "\\" in text and self.version not in {None, "1.0"}
        headers: dict[str, str] = {}
        for line in lines:
            name, colon, value = line.partition(":")
            if not colon:
                # Before the log-in it may be a password.
                quoted = line[:100] if self.version else "…"
                raise malformed(f"a header has no value: '{quoted}'\n")
            if has_escapes:
                name, value = unescape(name), unescape(value)
            if name not in headers:
                headers[name] = value
        if self.version == "1.0" or (self.version is None and "accept-version" not in headers):
            # Clients of that version write a space behind the colon.
            headers = {name: value.lstrip(" ") for name, value in headers.items()}
        return Frame(command, headers, size_bytes=size_bytes)


def _too_large(size: str, size_max: int) -> StompError:
    return StompError(
        "precondition_failed",
        f"PRECONDITION_FAILED - message size {size} is larger than configured max size {size_max}",
    )


def _check_greeting(beginning: bytes) -> None:
    """Refuse at once who speaks something else, rather than wait for the end of its frame."""
    if not any(
        beginning[: len(one)] == one[: len(beginning)] and beginning[len(one) :][:1] in b"\r\n"
        for one in _GREETINGS
    ):
        raise StompError("Illegal command", "You must log in using CONNECT first")


def _negotiated(accepted: str) -> str:
    common = {one.strip() for one in accepted.split(",")} & set(VERSIONS)
    return max(common, default="")


def unescape(text: str) -> str:
    """Return a name or value of a header as it was meant.

    Raises:
        StompError: there is no such escape.
    """
    if "\\" not in text:
        return text
    try:
        return _ESCAPED.sub(lambda found: _UNESCAPED[found[1]], text)
    except KeyError as error:
        raise malformed(
            f"headers cannot contain the escape sequence '\\{error.args[0]}'\n"
        ) from None


def escape(text: str, version: str | None) -> str:
    """Return a name or value of a header as a client of `version` reads it."""
    return text.translate(_ESCAPES_OF_1_0 if version == "1.0" else _ESCAPES)


def encode(
    command: str,
    headers: Iterable[tuple[str, str]],
    body: bytes = b"",
    *,
    version: str | None,
) -> bytes:
    """Return the octets of a frame."""
    lines = [command, *(f"{escape(n, version)}:{escape(v, version)}" for n, v in headers)]
    if body:
        lines.append(f"content-length:{len(body)}")
    head = "\n".join(lines).encode("utf-8", "surrogateescape")
    return b"%b\n\n%b\0\n" % (head, body)


def encode_receipt(receipt: str, version: str) -> bytes:
    """Return a RECEIPT frame: as `encode`, in a quarter of the time."""
    text = f"RECEIPT\nreceipt-id:{escape(receipt, version)}\n\n\0\n"
    return text.encode("utf-8", "surrogateescape")


def encode_error(error: StompError, version: str | None) -> bytes:
    """Return the ERROR frame that tells a client of its mistake."""
    return encode(
        "ERROR",
        (
            ("message", error.message),
            ("content-type", "text/plain"),
            ("version", ",".join(VERSIONS)),
            *error.headers.items(),
        ),
        error.detail.encode("utf-8", "surrogateescape"),
        version=version,
    )


def frames_in(octets: bytes) -> Iterator[bytes]:
    """Yield each of the frames that `encode` or a delivery wrote one behind the other."""
    at = 0
    while at < len(octets):
        blank = octets.find(b"\n\n", at)
        if octets.startswith(b"\n", at) or blank < 0:  # a heart-beat
            yield octets[at : at + 1]
            at += 1
            continue
        length = _LENGTH.search(octets, at, blank + 2)
        end = blank + 4 + (0 if length is None else int(length[1]))
        yield octets[at:end]
        at = end
