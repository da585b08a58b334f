"""STOMP's frames, and what a client hears of its mistakes. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from leveret.amqp.definitions import REPLY_CODES
from leveret.amqp.errors import AmqpError, ProtocolError

VERSIONS: Final = ("1.0", "1.1", "1.2")
DIGITS_MAX: Final = 18
_FLAGS: Final = {"true": True, "1": True, "yes": True, "false": False, "0": False, "no": False}


class Frame:
    """A whole frame of a client."""

    __slots__ = ("body", "command", "headers", "size_bytes")

    def __init__(
        self, command: str, headers: dict[str, str], body: bytes = b"", size_bytes: int = 0
    ) -> None:
        self.command = command
        self.headers = headers
        """Of a name that comes again, the first value."""
        self.body = body
        self.size_bytes = size_bytes
        """Of what stands before the body."""

    def number(self, name: str) -> int | None:
        """Return the value of a header that has to be a whole number; None without it.

        Raises:
            StompError: it is something else.
        """
        text = self.headers.get(name)
        if text is None:
            return None
        text = text.strip()
        if not is_number(text.removeprefix("-")):
            raise unreadable(f"header '{name}' must be a whole number", text)
        return int(text)

    def flag(self, name: str) -> bool | None:
        """Return the value of a header that is true or false; None without it.

        Raises:
            StompError: it is something else.
        """
        text = self.headers.get(name)
        if text is None:
            return None
        value = _FLAGS.get(text.strip().lower())
        if value is None:
            raise unreadable(f"header '{name}' must be true or false", text)
        return value


def is_number(text: str) -> bool:
    """Say whether `text` has decimal digits alone, and no more than AMQP has room for."""
    return text.isascii() and text.isdecimal() and len(text) <= DIGITS_MAX


class StompError(ProtocolError):
    """What an ERROR frame tells the client."""

    def __init__(
        self,
        message: str,
        detail: str,
        *,
        is_end: bool = False,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """message: the frame's header of that name; detail: its body.

        is_end: the connection ends with it. After most mistakes it goes on, as RabbitMQ's does.
        """
        super().__init__(f"{message}: {detail.strip()}")
        self.message = message
        self.detail = detail
        self.is_end = is_end
        self.headers = headers or {}


def malformed(detail: str) -> StompError:
    """Return what ends a connection whose octets are no frames."""
    return StompError("Malformed frame", detail)


def unreadable(rule: str, text: str) -> StompError:
    """Return the error for a header whose value `text` breaks `rule`."""
    return StompError("Processing error", f"{rule}, not '{text[:100]}'\n")


def error_of(error: Exception) -> StompError:
    """Return how STOMP says `error`; one of AMQP ends the connection."""
    match error:
        case StompError():
            return error
        case AmqpError():
            name = REPLY_CODES.get(error.reply_code, ("internal_error", ""))[0]
            return StompError(name.lower(), error.reply_text, is_end=True)
        case _:
            return StompError("not_found", f"NOT_FOUND - {error}", is_end=True)
