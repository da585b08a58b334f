"""The trio face of a connection: its sockets, its tasks, and its end.

One task keeps the connection: it dials, shakes hands, reads; beside it one writes whatever has
gathered since its last turn, and one sends heartbeats. They live in a nursery that `async with`
opens and closes, shielded from the program's cancellations, so that an orderly close is possible
whatever ends the program's block.
"""

from __future__ import annotations

import secrets
import ssl
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import replace
from random import Random
from typing import Final, Self

import trio

from leveret.amqp import HEARTBEAT

from . import streams
from .address import Address, Target, parse_url
from .attempts import Attempts, log_loss
from .channel import Channel
from .core.connection import ConnectionCore, State, closed_by_program
from .core.outcome import Outcome
from .errors import ClientError, ConnectionLost, Misuse
from .face import CLOSE_WITHIN_S, SILENCE_MAX
from .message import Message
from .reasons import reason_of
from .results import ConnectionStatistics, statistics_of
from .streams import Stream
from .traffic import Traffic
from .waiting import wait_for

LAST_WORDS_WITHIN_S: Final = 0.5
"""How long a broker that takes nothing more may be listened to."""
CHUNK_MIN: Final = 16 * 1024
CHUNK_MAX: Final = 256 * 1024
"""Octets that one receive asks for: doubled while they come full, a large block costs pages."""


def connect(
    url: str | Sequence[str] = "amqp://guest:guest@localhost:5672/",
    *,
    robust: bool = True,
    tls: ssl.SSLContext | None = None,
    name: str = "",
    give_up_after_s: float = float("inf"),
    rng: Random | None = None,
    dial: Callable[[Address, ssl.SSLContext | None, str | None], Awaitable[Stream]] = streams.dial,
) -> Connection:
    """Return a connection to a broker, which opens when you enter it with `async with`.

    - `url`: `amqp://user:password@host1,host2/vhost`, or a list of URLs of one cluster.
    - `robust`: reconnect to any node if the connection breaks, and continue. Without it, all calls
      then raise `ConnectionLost`.
    - `tls`: the context for `amqps`. By default, the system's authorities are trusted.
    - `name`: the connection's name in the broker's lists.
    - `give_up_after_s`: close a robust connection after this long without a broker.
    - `rng`: for tests, the source of the back-off's jitter.
    - `dial`: for tests, the function that opens a transport.

    Raises:
        InvalidUrl: the URL is malformed. The other errors are raised by `async with`.
        ConnectFailed: no address could be reached. The error lists the reasons.
        AuthenticationRefused: the credentials are wrong.
        VirtualHostRefused: the user can't use the virtual host.

    Examples:
        >>> async def main() -> None:
        ...     async with connect(url) as connection, connection.channel() as channel:
        ...         await channel.declare_queue("hello")
        ...         await channel.publish(b"Hello, hare!", "hello")
        >>> trio.run(main)
    """
    return Connection(
        parse_url(url, tls=tls, name=name),
        is_robust=robust,
        give_up_after_s=give_up_after_s,
        rng=rng or Random(),  # noqa: S311 - for back-off
        dial=dial,
    )


class Connection(Traffic):
    """A connection; make it with `connect`. All tasks of its trio run may use it together.

    Examples:
        >>> async def main() -> None:
        ...     async with connect(url) as connection:
        ...         print(connection.guarantee in ("exactly once", "at least once"))
        >>> trio.run(main)
        True
    """

    def __init__(
        self,
        target: Target,
        *,
        is_robust: bool,
        give_up_after_s: float,
        rng: Random,
        dial: Callable[[Address, ssl.SSLContext | None, str | None], Awaitable[Stream]],
    ) -> None:
        core = ConnectionCore(
            Message, is_robust=is_robust, publisher=secrets.token_hex(12), wake=self._wake
        )
        super().__init__(core, Attempts(target, rng, give_up_after_s=give_up_after_s))
        self._target = target
        self._login = target.login
        self._dial = dial
        self._scope = trio.CancelScope(shield=True)
        self._nursery: AbstractAsyncContextManager[trio.Nursery] | None = None
        self._has_spoken = False
        self._has_heard = False

    async def __aenter__(self) -> Self:
        if self._nursery is not None:
            raise Misuse("this connection was already opened once; call connect() to get a new one")
        try:
            self._token = trio.lowlevel.current_trio_token()
        except RuntimeError:
            raise Misuse(
                "this connection works only inside trio.run(). If your program does not use "
                "trio, use leveret.client.blocking instead"
            ) from None
        self._nursery = trio.open_nursery()
        nursery = await self._nursery.__aenter__()
        nursery.start_soon(self._run)
        try:
            await wait_for(self._core.ready)
        except BaseException:
            self._scope.cancel()
            await self._nursery.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._nursery is not None
        try:
            await self.close()
        finally:
            self._scope.cancel()
            # What the program raised goes on as it is, not in a group: no task of ours raises.
            await self._nursery.__aexit__(None, None, None)

    async def close(self) -> None:
        """Close the connection for good.

        `async with` calls this for you. It is shielded from cancellation for up to
        `CLOSE_WITHIN_S`.

        Examples:
            >>> async def main() -> None:
            ...     async with connect(url) as connection:
            ...         await connection.close()
            ...         try:
            ...             connection.channel()
            ...         except ConnectionClosed as error:
            ...             print(error)
            >>> trio.run(main)
            the connection was closed by the program: open another one
        """
        core = self._core
        if core.state is not State.CLOSED:
            with trio.move_on_after(CLOSE_WITHIN_S, shield=True):
                ended: Outcome[None] = Outcome()
                core.ended.append(ended)
                core.close()
                await wait_for(ended)
        self._scope.cancel()
        core.end(closed_by_program())

    def channel(
        self,
        *,
        confirms: bool = True,
        transactional: bool = False,
        publisher: tuple[str, int] | None = None,
    ) -> Channel:
        """Return a new channel. Use it as a context manager, which closes it at the end.

        - `confirms`: `publish` waits until the broker has stored the message, and raises otherwise.
        - `transactional`: publishes and acknowledgements take effect at `commit`. Such a channel
          has no confirms.
        - `publisher`: a publisher's name, and the number of its first message. Leveret stores each
          number of a name only once in a queue, whichever program sends it. See `guarantee`.

        Raises:
            ConnectionClosed: the connection is closed.

        Examples:
            >>> async def main() -> None:
            ...     async with connect(url) as connection, connection.channel() as channel:
            ...         print(await channel.declare_queue("hello", durable=True))
            >>> trio.run(main)
            hello
        """
        if self._token is None:
            raise Misuse(
                "the connection is not open yet: open it with "
                "`async with connect(…) as connection:`"
            )
        self._core.check()
        return Channel(
            self,
            confirms=confirms and not transactional,
            transactional=transactional,
            publisher=publisher,
        )

    async def update_secret(self, secret: str, reason: str = "") -> None:
        """Give the broker a new password or token before the old one expires. A checkpoint.

        Later logins of a robust connection use it too.

        Raises:
            ConnectionClosed: the connection is closed.

        Examples:
            >>> async def main() -> None:
            ...     async with connect(url) as connection:
            ...         await connection.update_secret("guest", "nightly rotation")
            >>> trio.run(main)
        """
        self._login = replace(self._login, password=secret)
        await wait_for(self._core.update_secret(secret, reason))

    async def wait_interrupted(self) -> None:
        """Wait until the connection next loses its node and begins to reconnect.

        Examples:
            >>> async def watch(connection: Connection) -> None:
            ...     while True:
            ...         await connection.wait_interrupted()
            ...         print("unacknowledged messages will be delivered again")
        """
        await wait_for(self._core.interrupted)

    def statistics(self) -> ConnectionStatistics:
        """Return the connection's counters and its current state.

        Examples:
            >>> async def main() -> None:
            ...     async with connect(url) as connection:
            ...         print(connection.statistics().state)
            >>> trio.run(main)
            READY
        """
        return statistics_of(self._core)

    # The task that keeps the connection

    async def _run(self) -> None:
        with self._scope:
            await self._keep()

    async def _keep(self) -> None:
        """Connect, and in robust mode again and again, until the core is closed."""
        core, attempts = self._core, self._attempts
        attempts.begin(trio.current_time())
        while True:
            address = attempts.next(trio.current_time())
            ready, error = await self._attempt(address)
            if ready:
                attempts.succeeded(trio.current_time())
            if core.state is State.CLOSED:
                return
            if ready:
                log_loss(address, error)
            else:
                end = attempts.failed(address, error, trio.current_time())
                if end is not None:
                    core.end(end)
                    return
            await trio.sleep(attempts.pause_s())

    async def _attempt(self, address: Address) -> tuple[bool, ClientError]:
        """Connect to one address and converse until that ends.

        Returns whether the connection was usable meanwhile, and why it is not any more.
        """
        core = self._core
        timeout_s = self._target.connect_timeout_s
        deadline = trio.current_time() + timeout_s
        try:
            with trio.fail_at(deadline):
                stream = await self._dial(address, self._target.tls, self._target.server_hostname)
        except trio.TooSlowError:
            return False, ConnectionLost(f"no answer within {timeout_s:g} s")
        except streams.GONE as gone:
            return False, ConnectionLost(reason_of(gone))
        if core.state is State.CLOSED:
            stream.close()
            return False, ConnectionLost("the connection was closed by the program")
        self._address = address
        self._stream, self._unsent = stream, b""
        try:
            core.attach(self._login)
            error = await self._converse(stream, deadline, timeout_s)
        finally:
            with self._sending:
                stream.close()
        was_ready = core.was_ready
        core.lost(error)
        return was_ready, core.wire.failure or error

    async def _converse(self, stream: Stream, deadline: float, timeout_s: float) -> ClientError:
        """Read and write until the transport is of no use any more; why that is."""
        end: list[ClientError] = []
        async with trio.open_nursery() as nursery:
            handshake = trio.CancelScope(deadline=deadline)

            def stop(error: ClientError) -> None:
                end.append(error)
                nursery.cancel_scope.cancel()

            nursery.start_soon(self._write, stream, stop)
            nursery.start_soon(self._beat, stop)
            with handshake:
                await self._read(stream, stop, handshake)
            if handshake.cancelled_caught and self._core.is_cut_off:
                stop(self._leave(trio.current_time()))
            elif handshake.cancelled_caught:
                stop(self._core.too_slow(timeout_s))
        return end[0]

    async def _read(
        self, stream: Stream, stop: Callable[[ClientError], None], handshake: trio.CancelScope
    ) -> None:
        core = self._core
        size, deadline = CHUNK_MIN, handshake.deadline
        try:
            while core.wire.failure is None and core.state is not State.CLOSED:
                data = await stream.receive(size)
                if not data:
                    break
                self._has_heard = True
                core.receive(data)
                if len(data) == size:
                    size = min(size * 2, CHUNK_MAX)
                elif len(data) * 4 < size:
                    size = max(size // 2, CHUNK_MIN)
                before, deadline = deadline, self._deadline(deadline, trio.current_time)
                if deadline != before:
                    handshake.deadline = deadline
                while core.is_full:
                    await self._reader.wait()
            await self._say_last_words(stream)
        except streams.GONE as error:
            stop(ConnectionLost(reason_of(error)))
        else:
            stop(core.wire.failure or ConnectionLost(core.closed_silently()))

    async def _say_last_words(self, stream: Stream) -> None:
        """Write what the core answered to the end: a close-ok."""
        last = self._core.wire.take_output()
        if last and self._core.wire.failure is not None:
            with trio.move_on_after(1):
                await stream.send_all(last)

    async def _write(self, stream: Stream, stop: Callable[[ClientError], None]) -> None:
        core = self._core
        try:
            while True:
                with self._sending:
                    data = core.wire.take_output()
                    if self._unsent:
                        data, self._unsent = self._unsent + data, b""
                    if data:
                        if data != HEARTBEAT:  # else every second one would be left out
                            self._has_spoken = True
                        await stream.send_all(data)
                if not data:
                    if self._room:
                        room, self._room = self._room, []
                        for outcome in room:
                            outcome.succeed(None)
                    await self._writer.wait()
        except streams.GONE as error:
            # The broker's last words, which say more, may wait to be read: then that ends it.
            await trio.sleep(LAST_WORDS_WITHIN_S)
            stop(ConnectionLost(reason_of(error)))

    async def _beat(self, stop: Callable[[ClientError], None]) -> None:
        """Send heartbeats when nothing else is sent, and miss those of the broker."""
        core = self._core
        with suppress(ClientError):
            await wait_for(core.ready)  # before, the handshake's deadline holds
        interval_s = core.heartbeat_s
        silent = 0
        while interval_s:
            await trio.sleep(interval_s / 2)
            if not self._has_spoken:
                core.beat()
            self._has_spoken = False
            silent = 0 if self._has_heard or self._reader.is_taken else silent + 1
            self._has_heard = False
            if silent >= SILENCE_MAX:
                stop(ConnectionLost(f"the broker was silent for {silent * interval_s / 2:g} s"))
