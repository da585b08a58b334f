"""Finds the status of a response whose headers are malformed or cut off.

The HTTP library reports no status then, but a request that has succeeded must not be repeated.
"""

from __future__ import annotations

import re
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

import httpcore2 as http

if TYPE_CHECKING:
    import ssl

RECORDED_BYTES_MAX: Final = 16 << 10
"""Enough for the status line, and for interim responses before it."""
_SUCCESS_PATTERN: Final = re.compile(
    rb"(?>HTTP/1\.\d 1\d\d.*?\n\r?\n)*HTTP/1\.\d (2\d\d)\s", re.DOTALL
)
_received: Final[ContextVar[bytearray]] = ContextVar("received")


class StatusLine:
    """The start of the response that the current task reads next from a `RecordingStream`."""

    def __init__(self) -> None:
        self._data = bytearray()
        _received.set(self._data)

    def find_success(self) -> int | None:
        """Return the status, if one from 200 to 299 has arrived."""
        found = _SUCCESS_PATTERN.match(self._data)
        return None if found is None else int(found[1])


class RecordingStream(http.AsyncNetworkStream):
    """A connection that shows what it receives to the reading task's `StatusLine`."""

    def __init__(self, stream: http.AsyncNetworkStream) -> None:
        self._stream = stream

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:  # noqa: ASYNC109
        data = await self._stream.read(max_bytes, timeout)
        received = _received.get()
        received += data[: RECORDED_BYTES_MAX - len(received)]
        return data

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:  # noqa: ASYNC109
        await self._stream.write(buffer, timeout)

    async def aclose(self) -> None:
        await self._stream.aclose()

    async def start_tls(
        self,
        ssl_context: ssl.SSLContext,
        server_hostname: str | None = None,
        timeout: float | None = None,  # noqa: ASYNC109 - the library's signature
    ) -> RecordingStream:
        return RecordingStream(await self._stream.start_tls(ssl_context, server_hostname, timeout))

    def get_extra_info(self, info: str) -> object:
        return self._stream.get_extra_info(info)
