"""A process's connection to the broker: what is called goes out, results come in.

Any thread may use it, and tasks of trio and asyncio: it has threads of its own, and gives futures.
It is opened by the first call, and again in a forked child.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from functools import partial
from typing import Final, TypeVar

from leveret.client import (
    ClientError,
    ConnectionClosed,
    ConnectionLost,
    TimedOut,
)
from leveret.client import Queue as DeclaredQueue
from leveret.client.blocking import Channel, Connection, Message, connect
from leveret.client.core.message import BaseMessage
from leveret.tasks.exceptions import OperationalError
from leveret.tasks.message import AGAIN
from leveret.tasks.routing import Exchange, Queue

from .awaiting import in_thread, in_time
from .batch import Batch, Outgoing
from .postbox import PREFETCH, REPLIES, STREAM, Marks, Postbox, Settling, greeting
from .sender import Sender, exchange_steps, is_mandatory, not_taken, postbox_steps, queue_steps
from .shortcut import Shortcut, storing_s
from .steps import Steps, StepsTo, follow

log = logging.getLogger("leveret.tasks.link")

T = TypeVar("T")
AGAIN_S: Final = 0.5
"""Before the broker is asked again."""
TOGETHER_MAX: Final = 100
"""Messages that are written in one piece; more would hold up other threads' calls."""


def declare(channel: Channel, queue: Queue) -> DeclaredQueue:
    """Make a queue with its exchange and binding, as Celery does."""
    return follow(queue_steps(queue), channel)


def declare_exchange(channel: Channel, exchange: Exchange) -> None:
    """Make an exchange."""
    follow(exchange_steps(exchange), channel)


class Link:
    """Made by an app; the broker is dialled at the first use.

    timeout_s: how long a call waits for the broker to have its message.
    """

    def __init__(self, urls: Sequence[str], *, name: str, timeout_s: float) -> None:
        self._urls = list(urls)
        self._name = name
        self._timeout_s = timeout_s
        self._forget()

    def _forget(self) -> None:
        self._lock = threading.RLock()
        self._pid = os.getpid()
        self._connection: Connection | None = None
        self._channel: Channel | None = None
        self._sender = Sender()
        self._given_up: int | None = None
        """The outage, by how many were before, for which a call has waited its whole time."""
        self._results: tuple[Shortcut, Channel] | None = None
        """How results come, if they are in a stream."""

    def _look(self) -> None:
        """Let go of a connection that has ended, so that the next use opens another one.

        Raises:
            OperationalError: there is no broker for longer than a call waits.
        """
        connection = self._connection
        if connection is None or connection.is_connected or self._pid != os.getpid():
            return
        now = connection.statistics()
        if now.state == "CLOSED":
            with self._lock:
                if self._connection is connection:
                    self._connection = self._channel = self._results = None
                    self._sender = Sender()
        elif now.recoveries == self._given_up:
            # Who calls again and again must neither be held up each time nor fill the memory.
            raise OperationalError(
                "could not send the task, because the broker cannot be reached; the app is still "
                "trying to reconnect"
            )

    def _open(self) -> Channel:
        """Return the channel for calls; connect if there is none."""
        if self._pid != os.getpid():
            # The parent's transport is its own; threads are not in the child.
            self._forget()
        with self._lock:
            if self._channel is None:
                self._connection = connect(self._urls, name=self._name, timeout_s=self._timeout_s)
                self._connection.mark_resent(AGAIN)
                self._channel = self._connection.channel()
            return self._channel

    def channel(self) -> Channel:
        """Open a channel for something else than calls; close it, or use `with`.

        Raises:
            OperationalError: there is no broker.
        """
        self._look()
        try:
            self._open()
            assert self._connection is not None
            return self._connection.channel()
        except ClientError as error:
            raise self._refused(error) from error

    def follow(self, steps: Steps) -> str | None:
        """Go through steps by a channel of their own; return what comes of them.

        Raises:
            OperationalError: the broker does not do it.
        """
        with self.channel() as channel:
            try:
                return follow(steps, channel)
            except ClientError as error:
                raise self._refused(error) from error

    def close(self) -> None:
        """Say goodbye; the next use connects again."""
        with self._lock:
            connection = self._connection
            self._connection = self._channel = self._results = None
            self._sender = Sender()
        if connection is not None:
            connection.close()

    def _with_majority(self, ask: Callable[[], T]) -> T:
        """Return what the broker answers; ask again if it had no majority of its nodes for that.

        Raises:
            ClientError: it refuses for another reason, or for longer than a call waits.
        """
        deadline = time.monotonic() + self._timeout_s
        while True:
            try:
                return ask()
            except ConnectionClosed:
                connection = self._connection
                is_over = connection is None or connection.statistics().state == "CLOSED"
                if is_over or time.monotonic() > deadline:
                    raise
            time.sleep(AGAIN_S)

    # Calls

    def _is_ready(self, batch: Batch) -> bool:
        """Whether nothing has to be declared, or connected to, before a batch can leave."""
        is_open = self._channel is not None and self._pid == os.getpid()
        return is_open and self._sender.is_ready(batch)

    def _prepare(self, batch: Batch) -> None:
        channel = self._open()
        with self._lock:
            for steps in self._sender.declarations(batch):
                self._declare(channel, steps)

    def _declare(self, channel: Channel, steps: Callable[[], StepsTo[object]]) -> None:
        self._with_majority(lambda: follow(steps(), channel))

    def _publish(self, batch: Batch) -> list[tuple[Outgoing, Future[None]]]:
        """Have messages leave, many at a time; return each with its confirm."""
        channel = self._open()
        connection = self._connection
        if connection is None:
            raise ConnectionClosed(
                "the app was closed while it was sending the task. Send the task again"
            )
        if self._results is not None:
            shortcut, results = self._results
            if shortcut.offer(batch, connection.recoveries):
                results.publish_soon(b"", STREAM, properties=greeting())
        sent: list[tuple[Outgoing, Future[None]]] = []
        for start in range(0, len(batch.messages), TOGETHER_MAX):
            # One alone leaves at once, and not when all is done that its confirm needs.
            with connection.together() if len(batch.messages) > 1 else nullcontext():
                for outgoing in batch.messages[start : start + TOGETHER_MAX]:
                    done = channel.publish_soon(
                        outgoing.body,
                        outgoing.routing_key,
                        exchange=outgoing.exchange,
                        properties=outgoing.properties,
                        mandatory=is_mandatory(outgoing),
                        declare=outgoing.declare,
                    )
                    sent.append((outgoing, done))
        if self._results is not None and len(sent) == 1:
            self._results[0].sent(*sent[0])
        return sent

    def send(self, batch: Batch) -> None:
        """Publish messages, and wait until the broker has all of them.

        Raises:
            OperationalError: it has not, in time.
        """
        for _ in batch.lots():
            self._look()
            sent: list[tuple[Outgoing, Future[None]]] = []
            try:
                for attempt in self._sender.attempts(batch):
                    if not self._is_ready(batch):
                        self._prepare(batch)
                    sent = self._publish(batch)
                    attempt.errors = [done.exception(self._timeout_s) for _, done in sent]
            except (ClientError, TimeoutError) as error:
                raise self._refused(error) from error
            finally:
                _give_up(sent)

    async def send_async(self, batch: Batch) -> None:
        """Do as `send`, in a task of trio or asyncio."""
        for _ in batch.lots():
            self._look()
            sent: list[tuple[Outgoing, Future[None]]] = []
            try:
                for attempt in self._sender.attempts(batch):
                    if not self._is_ready(batch):
                        await in_thread(partial(self._prepare, batch))
                    sent = self._publish(batch)
                    for _, done in sent:
                        with suppress(ClientError):
                            await in_time(done, self._timeout_s)
                        attempt.errors.append(done.exception(0))
            except (ClientError, TimeoutError) as error:
                raise self._refused(error) from error
            finally:
                _give_up(sent)

    def _refused(self, error: ClientError | TimeoutError) -> OperationalError:
        connection = self._connection
        if (
            isinstance(error, TimeoutError | TimedOut)
            and connection is not None
            and not connection.is_connected
        ):
            self._given_up = connection.statistics().recoveries
        return not_taken(error, self._timeout_s)

    # Results

    @property
    def keeps_streams(self) -> bool:
        """Whether the broker is one that keeps results for all; connects if it has to.

        Raises:
            OperationalError: there is no broker.
        """
        with self.channel():
            assert self._connection is not None
            return self._connection.guarantee == "exactly once"

    def consume(
        self,
        postbox: Postbox,
        take: Callable[[BaseMessage], None],
        over: Callable[[Exception], None],
    ) -> None:
        """Have `take` handle what comes to this process, until `close`.

        over: called when nothing more comes, with the reason. Both are called in the connection's
        thread, so they must not wait.
        """
        channel, shortcut = self.channel(), Shortcut(take)
        try:
            self._declare(channel, partial(postbox_steps, postbox))
            name, options = postbox.queue.name, postbox.consume
            deliveries = self._with_majority(
                lambda: channel.consume(name, prefetch=PREFETCH, **options)
            )
            if postbox.is_stream:
                # By a channel of their own they pass results that the disk does not have yet.
                direct = self.channel()
                direct.consume(REPLIES, no_ack=True).hand_to(shortcut.answered, lambda: None)
                direct.publish(b"", STREAM, properties=greeting())
                self._results = shortcut, direct
        except ClientError as error:
            raise self._refused(error) from error

        settle = Settling(postbox)

        def came(message: Message) -> None:
            shortcut.came(message)
            if settle.is_due():
                message.ack(multiple=True)

        def ended() -> None:
            error = deliveries.error
            if isinstance(error, ConnectionLost) or not isinstance(error, ConnectionClosed):
                log.warning(
                    "this app can no longer receive task results", extra={"why": str(error)}
                )
            over(OperationalError(f"this app can no longer receive task results: {error}"))

        deliveries.hand_to(came, ended)

    def read(self, task_id: str, timeout_s: float | None = None) -> Generator[BaseMessage]:
        """Yield the states of a task out of the stream of results.

        timeout_s: how long to wait for a further one; None: only what there is by now.
        """
        marks = Marks(task_id)
        wait_s = self._timeout_s if timeout_s is None else timeout_s
        with self.channel() as channel:
            channel.publish(b"", STREAM, properties=marks.first)
            for options in marks.readings():
                with channel.consume(
                    STREAM, prefetch=100, timeout_s=wait_s, **options
                ) as deliveries:
                    channel.publish(b"", STREAM, properties=marks.last)
                    has_waited = False
                    for message in deliveries:
                        message.ack()
                        if marks.is_last(message):
                            if not marks.is_whole or has_waited:
                                break
                            if timeout_s is None:
                                if not (left_s := storing_s(task_id)):
                                    break
                                has_waited = True
                                time.sleep(left_s)
                                channel.publish(b"", STREAM, properties=marks.last)
                        elif message.properties.correlation_id == task_id:
                            yield message


def _give_up(sent: Sequence[tuple[Outgoing, Future[None]]]) -> None:
    """Cancel the unconfirmed publishes, so that they aren't resent after the caller has left."""
    for _, done in sent:
        done.cancel()
