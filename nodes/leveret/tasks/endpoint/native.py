"""The app's connection in a program on trio, and in a worker: without a thread between.

What `link.Link` is to all others. Threads that the program's loop has started use it, too.
"""

from __future__ import annotations

import logging
import threading
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

import trio

from leveret.client import (
    ClientError,
    ConnectFailed,
    ConnectionClosed,
    PublishRefused,
    connect,
)
from leveret.tasks.message import AGAIN

from .beside import nursery_beside
from .postbox import PREFETCH, REPLIES, STREAM, Settling, greeting
from .sender import Sender, is_mandatory, not_taken, postbox_steps, queue_steps
from .shortcut import Shortcut
from .steps import follow_async

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
    from contextlib import AbstractAsyncContextManager

    from leveret.client import Channel, Connection
    from leveret.client import Queue as DeclaredQueue
    from leveret.client.core.message import BaseMessage
    from leveret.tasks.routing import Queue

    from .batch import Batch, Outgoing
    from .postbox import Postbox
    from .steps import Steps, StepsTo

    Connect = Callable[..., AbstractAsyncContextManager[Connection]]
    """Connects as `leveret.client.connect`."""

log = logging.getLogger("leveret.tasks.native")

T = TypeVar("T")
AGAIN_S: Final = 1.0
AGAIN_MAX_S: Final = 30.0
"""Before a broker is looked for again that was not there at the start: at first, and in the end."""


async def declare(channel: Channel, queue: Queue) -> DeclaredQueue:
    """Make a queue with its exchange and binding, as Celery does."""
    return await follow_async(queue_steps(queue), channel)


def is_over(connection: Connection) -> bool:
    """Whether a connection has ended for good, and not only one call that was made by it."""
    return connection.statistics().state == "CLOSED"


async def with_majority(connection: Connection, ask: Callable[[], Awaitable[T]]) -> T:
    """Return what the broker answers; ask again if it had no majority of its nodes for that.

    Raises:
        ClientError: it refuses for another reason, or the connection has ended.
    """
    while True:
        try:
            return await ask()
        except ConnectionClosed as error:
            if is_over(connection):
                raise
            log.warning("repeating a request to the broker after an error: %s", error)
        await trio.sleep(AGAIN_S)


def patient(connect_to: Connect = connect, *, until: trio.Event | None = None) -> Connect:
    """Return what connects as `connect_to`, and waits for a broker that is not there yet.

    Workers and brokers are often started together. until: when it is set nobody waits any more.
    """

    @asynccontextmanager
    async def connected(urls: Sequence[str], *, name: str) -> AsyncGenerator[Connection]:
        is_over = trio.Event() if until is None else until
        pause_s = AGAIN_S
        async with AsyncExitStack() as stack:
            while True:
                try:
                    connection = await stack.enter_async_context(connect_to(urls, name=name))
                    break
                except ConnectFailed as error:
                    reasons = ", ".join(f"{host}: {reason}" for host, reason in error.attempts)
                    log.warning(
                        "no broker could be reached; trying again in %d s. Reason: %s",
                        pause_s,
                        reasons,
                    )
                    with trio.move_on_after(pause_s):
                        await is_over.wait()
                        raise
                pause_s = min(2 * pause_s, AGAIN_MAX_S)
            yield connection

    return connected


class TrioLink:
    """A connection, a channel for what is sent, and the queues that are known to be there."""

    def __init__(self, connection: Connection, channel: Channel) -> None:
        connection.mark_resent(AGAIN)
        self.connection = connection
        self.channel = channel
        self._sender = Sender()
        self._results: tuple[Shortcut, Callable[[], None]] | None = None
        """How results come, if they are in a stream, and what sends another greeting."""
        self._token = trio.lowlevel.current_trio_token()
        self._thread = threading.get_ident()

    @property
    def is_here(self) -> bool:
        """Whether this code runs in the loop to which the link belongs."""
        return threading.get_ident() == self._thread

    async def call(self, batch: Batch, timeout_s: float) -> None:
        """Do as `send`, for who calls tasks.

        Raises:
            OperationalError: the broker does not take them, or not in time.
        """
        if self._results is not None:
            shortcut, greet = self._results
            if shortcut.offer(batch, self.connection.recoveries):
                greet()
        for _ in batch.lots():
            with self._in_time(timeout_s):
                await self.send(batch)

    def call_from_thread(self, batch: Batch, timeout_s: float) -> None:
        """Do as `call`, from any other thread."""
        trio.from_thread.run(self.call, batch, timeout_s, trio_token=self._token)

    @contextmanager
    def _in_time(self, timeout_s: float) -> Generator[None]:
        try:
            with trio.move_on_after(timeout_s) as limit:
                yield
        except ClientError as error:
            raise not_taken(error, timeout_s) from error
        if limit.cancelled_caught:
            raise not_taken(TimeoutError(), timeout_s)

    async def follow(self, steps: Steps) -> str | None:
        """Go through steps by a channel of their own; return what comes of them.

        Raises:
            ClientError: the broker does not do it.
        """
        async with self.connection.channel() as channel:
            return await follow_async(steps, channel)

    async def ask(self, steps: Steps, timeout_s: float) -> str | None:
        """Do as `follow`, for who calls tasks.

        Raises:
            OperationalError: the broker does not do it, or not in time.
        """
        with self._in_time(timeout_s):
            return await self.follow(steps)
        return None

    def ask_from_thread(self, steps: Steps, timeout_s: float) -> str | None:
        """Do as `ask`, from any other thread."""
        return trio.from_thread.run(self.ask, steps, timeout_s, trio_token=self._token)

    async def declare(self, queue: Queue) -> None:
        """Make a queue, unless this link has."""
        for steps in self._sender.queue_declarations(queue):
            await self._declare(steps)

    async def _declare(self, steps: Callable[[], StepsTo[object]]) -> None:
        await with_majority(self.connection, lambda: follow_async(steps(), self.channel))

    def forget(self, queue: Queue) -> None:
        """Have a queue that was deleted declared again when it is needed."""
        self._sender.forget(queue)

    async def send(self, batch: Batch, channel: Channel | None = None) -> None:
        """Publish messages, and return when the broker has all of them.

        channel: another one than that of the link.

        Raises:
            PublishRefused: it does not take those that are left in the batch, for now.
            ClientError: it does not take them.
        """
        refused: list[Outgoing] = []
        refusal: PublishRefused | None = None
        for _ in batch.lots():
            try:
                for attempt in self._sender.attempts(batch):
                    for steps in self._sender.declarations(batch):
                        await self._declare(steps)
                    attempt.errors += await self._publish(attempt.messages, channel or self.channel)
            except PublishRefused as error:
                refusal = refusal or error
                refused += batch.messages
        batch.messages = refused
        if refusal is not None:
            raise refusal

    async def _publish(
        self, messages: Sequence[Outgoing], channel: Channel
    ) -> list[ClientError | None]:
        for one in messages:
            if one.declare is not None:
                make = partial(self.channel.declare_queue, one.routing_key, arguments=one.declare)
                (await with_majority(self.connection, make)).forget()
        return await channel.publish_all(
            (one.exchange, one.routing_key, one.properties, one.body, is_mandatory(one))
            for one in messages
        )

    async def consume(
        self,
        postbox: Postbox,
        take: Callable[[BaseMessage], None],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Have `take` handle what comes to this process, until cancelled.

        Raises:
            ClientError: the broker refuses it.
        """
        options, is_told = dict(postbox.consume), False
        shortcut = Shortcut(take)

        async def consume() -> None:
            nonlocal is_told
            async with self.connection.channel() as channel, nursery_beside() as nursery:
                await follow_async(postbox_steps(postbox), channel)
                name, settle = postbox.queue.name, Settling(postbox)
                async with channel.consume(name, prefetch=PREFETCH, **options) as deliveries:
                    if postbox.is_stream:
                        await nursery.start(_take_answers, channel, shortcut)
                        await channel.publish(b"", name, properties=greeting())
                        self._results = shortcut, partial(nursery.start_soon, _greet, channel)
                    if not is_told:
                        is_told = True
                        task_status.started()
                    async for message in deliveries:
                        if message.offset is not None:
                            options["offset"] = message.offset + 1
                        shortcut.came(message)
                        if settle.is_due():
                            await message.ack(multiple=True)
                    nursery.cancel_scope.cancel()

        await with_majority(self.connection, consume)


async def _greet(channel: Channel) -> None:
    with suppress(ClientError):  # results come out of the stream without it
        await channel.publish(b"", STREAM, properties=greeting())


async def _take_answers(
    channel: Channel, shortcut: Shortcut, *, task_status: trio.TaskStatus[None]
) -> None:
    async with channel.consume(REPLIES, no_ack=True) as answers:
        task_status.started()
        with suppress(ClientError):  # who takes the results of the stream hears of it
            async for message in answers:
                shortcut.came(message)
