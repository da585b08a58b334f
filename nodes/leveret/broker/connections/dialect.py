"""What clients of a listener speak.

A protocol consists of a codec, a login, and a subclass of `ConnectionActor`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from .beginning import CHUNK_BYTES, LOGIN_BYTES_MAX, Beginning
from .codec import Codec
from .connection import ConnectionActor
from .conversation import Conversation
from .sockets import ClientStream


class Dialect(NamedTuple):
    """See the module."""

    version: str
    """The protocol as events tell it."""
    codec: Callable[[int], Codec]
    """Makes one that takes messages of so many bytes."""
    beginning: Callable[..., Beginning[Any]]
    """Takes what `Beginning` takes."""
    actor: Callable[[Conversation[Any]], ConnectionActor[Any]]
    others: Mapping[bytes, Dialect] = {}
    """What else clients of the same port may speak, by the octets with which they begin."""
    read_bytes_max: int = 0
    """If a client sends much, the reader takes up to so many bytes at once; 0: the usual size."""
    login_bytes_max: int = LOGIN_BYTES_MAX
    """The limit on a client's input before its login."""

    async def of(self, stream: ClientStream) -> tuple[Dialect, bytes]:
        """Return what a client speaks, and what it has said by then."""
        begun = b""
        while any(start.startswith(begun) for start in self.others):
            data = await stream.receive(CHUNK_BYTES)
            if not data:
                break
            begun += data
            for start, other in self.others.items():
                if begun.startswith(start):
                    return other, begun
        return self, begun
