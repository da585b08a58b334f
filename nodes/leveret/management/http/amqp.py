"""What callers do by AMQP: a connection inside the process, as the user who calls.

So the broker checks what the user may, and its refusals are the ones that RabbitMQ's API passes on.
"""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final
from urllib.parse import quote

import trio

from leveret.amqp.fields import SHORTSTR_MAX
from leveret.client import (
    AccessRefused,
    BrokerError,
    Channel,
    ClientError,
    NotFound,
    VirtualHostRefused,
    connect,
)
from leveret.client.address import Address
from leveret.management.http.request import Call, CallError, bad_request, not_found
from leveret.protocols.amqp091.connection import AMQP

NAME: Final = "HTTP API"
WITHIN_S: Final = 10.0
"""How long a call may take; an alarm holds publishers back for longer."""
CHUNKS_MAX: Final = 16
"""That one side has sent and the other has not taken."""


class _Pipe:
    """One end of a connection in memory."""

    def __init__(
        self, outgoing: trio.MemorySendChannel[bytes], incoming: trio.MemoryReceiveChannel[bytes]
    ) -> None:
        self._outgoing = outgoing
        self._incoming = incoming

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send all of `data`."""
        await self._outgoing.send(bytes(data))

    async def receive(self, size_max: int) -> bytes:
        """Return what was sent; none at the end."""
        try:
            return await self._incoming.receive()
        except trio.EndOfChannel:
            return b""

    def close(self) -> None:
        """Close it."""
        self._outgoing.close()
        self._incoming.close()


class _BrokersPipe(_Pipe):
    """The broker's end; what was sent last arrives, though it is closed."""

    def send_now(self, data: bytes) -> int:
        """Send `data` if there is room."""
        try:
            self._outgoing.send_nowait(data)
        except trio.WouldBlock:
            return 0
        return len(data)

    async def close(self) -> None:  # type: ignore[override]
        self._outgoing.close()


@asynccontextmanager
async def channel(
    call: Call, vhost: str, *, name: str = NAME, within_s: float = WITHIN_S
) -> AsyncIterator[Channel]:
    """Open a channel in a virtual host as the caller.

    name: what lists call its connection. within_s: how long the block may take.

    Raises:
        CallError: what the broker refuses, here or in the block.
    """
    if len(vhost.encode()) > SHORTSTR_MAX:
        raise not_found()  # it could not even be asked for
    client_sends, broker_receives = trio.open_memory_channel[bytes](CHUNKS_MAX)
    broker_sends, client_receives = trio.open_memory_channel[bytes](CHUNKS_MAX)

    async def dial(_: Address, __: ssl.SSLContext | None, ___: str | None) -> _Pipe:
        return _Pipe(client_sends, client_receives)

    url = f"amqp://inside/{quote(vhost, safe='')}?auth_mechanism=external&heartbeat=0"
    left = trio.Event()
    serve = partial(
        call.parts.listener.serve_inside,
        _BrokersPipe(broker_sends, broker_receives),
        left,
        dialect=AMQP,
        user=call.asker.user,
        name=name,
    )
    failure: Exception | None = None
    is_done = False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve)
        # Around the client alone, and nothing is raised in here: the broker's side ends by itself,
        # and gives back what this held.
        with trio.move_on_after(within_s) as waiting:
            try:
                async with (
                    connect(url, robust=False, dial=dial) as connection,
                    connection.channel() as opened,
                ):
                    yield opened
                    is_done = True
            except ClientError as error:
                failure = refused(error)
            except (TypeError, ValueError) as error:  # what AMQP cannot carry, as a long name
                failure = bad_request(str(error))
            except Exception as error:  # noqa: BLE001 - raised below
                failure = error
        left.set()
    if waiting.cancelled_caught and not is_done:
        failure = CallError(503, "timeout", f"the broker did not answer within {within_s:g} s")
    if failure is not None:
        raise failure


def refused(error: ClientError) -> CallError:
    """Return what a caller reads of a refusal of the broker."""
    if not isinstance(error, BrokerError):
        return bad_request(str(error))
    text = error.reply_text.partition(" - ")[2] or error.reply_text
    match error:
        case NotFound():
            return not_found(text)
        case AccessRefused() | VirtualHostRefused():
            return CallError(401, "not_authorised", text)
    return bad_request(text)
