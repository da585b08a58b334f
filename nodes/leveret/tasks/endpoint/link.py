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
from contextlib import nullcontext
from functools import partial
from typing import Final, TypeVar

from leveret.client import (
    ClientError,
    ConnectionClosed,
    ConnectionLost,
    PreconditionFailed,
    TimedOut,
    Unroutable,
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
from .shortcut import Shortcut, storing_s
from .steps import Steps, follow

log = logging.getLogger("leveret.tasks.link")

T = TypeVar("T")
AGAIN_S: Final = 0.5
"""Before the broker is asked again."""
TRIES: Final = 2
"""A queue that was deleted meanwhile is declared again, once."""


TOGETHER_MAX: Final = 100
"""Messages that are written in one piece; more would hold up other threads' calls."""


def declare(channel: Channel, queue: Queue) -> DeclaredQueue:
    """Make a queue with its exchange and binding, as Celery does."""
    made = channel.declare_queue(
        queue.name,
        durable=queue.durable,
        exclusive=queue.exclusive,
        auto_delete=queue.auto_delete,
        arguments=queue.arguments,
    )
    for one in queue.all_bindings:
        if not one.exchange.no_declare:
            declare_exchange(channel, one.exchange)
        channel.bind_queue(queue.name, one.exchange.name, one.routing_key, arguments=one.arguments)
    return made


def declare_exchange(channel: Channel, exchange: Exchange) -> None:
    """Make an exchange."""
    channel.declare_exchange(
        exchange.name,
        exchange.type,
        durable=exchange.durable,
        auto_delete=exchange.auto_delete,
        arguments=exchange.arguments,
    )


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
        self._declared: set[str] = set()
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
                    self._declared.clear()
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
            self._declared.clear()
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
        if self._channel is None or self._pid != os.getpid() or batch.queues:
            return False
        for outgoing in batch.messages:
            if outgoing.queue is not None and outgoing.queue.name not in self._declared:
                return False
        return True

    def _prepare(self, batch: Batch) -> None:
        channel = self._open()
        with self._lock:
            for queue in batch.queues:
                self._with_majority(partial(declare, channel, queue)).forget()
            batch.queues.clear()
            for outgoing in batch.messages:
                wanted = outgoing.queue
                if wanted is None or wanted.name in self._declared:
                    continue
                if wanted.alias and wanted.exchange is not None:
                    # The queues are the workers' own.
                    self._with_majority(partial(declare_exchange, channel, wanted.exchange))
                else:
                    self._with_majority(partial(declare, channel, wanted))
                self._declared.add(wanted.name)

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
                        mandatory=outgoing.queue is not None and not outgoing.exchange,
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
            self._send_lot(batch)

    def _send_lot(self, batch: Batch) -> None:
        self._look()
        for _ in range(TRIES):
            sent: list[tuple[Outgoing, Future[None]]] = []
            try:
                if not self._is_ready(batch):
                    self._prepare(batch)
                sent = self._publish(batch)
                batch.messages = [
                    outgoing for outgoing, done in sent if self._has_no_queue(outgoing, done)
                ]
            except (ClientError, TimeoutError) as error:
                _give_up(sent)
                raise self._refused(error) from error
            if not batch.messages:
                return
        name = batch.messages[0].routing_key
        raise OperationalError(
            f"could not send the task, because the queue {name!r} keeps disappearing. Check "
            "whether another program deletes it, or whether it expires too soon"
        )

    async def send_async(self, batch: Batch) -> None:
        """Do as `send`, in a task of trio or asyncio."""
        for _ in batch.lots():
            await self._send_lot_async(batch)

    async def _send_lot_async(self, batch: Batch) -> None:
        self._look()
        if not self._is_ready(batch):
            await in_thread(lambda: self._send_lot(batch))
            return
        sent = self._publish(batch)
        batch.messages = []
        try:
            for outgoing, done in sent:
                try:
                    await in_time(done, self._timeout_s)
                except Unroutable:
                    self._declared.discard(outgoing.routing_key)
                    batch.messages.append(outgoing)
        except (ClientError, TimeoutError) as error:
            _give_up(sent)
            raise self._refused(error) from error
        if batch.messages:
            await in_thread(lambda: self._send_lot(batch))

    def _has_no_queue(self, outgoing: Outgoing, done: Future[None]) -> bool:
        """Wait for a confirm; whether the message came back since its queue was deleted."""
        try:
            done.result(self._timeout_s)
        except Unroutable:
            self._declared.discard(outgoing.routing_key)
            return True
        return False

    def _refused(self, error: Exception) -> OperationalError:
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
            self._with_majority(partial(_declare_box, channel, postbox))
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


def not_taken(error: Exception, timeout_s: float) -> OperationalError:
    """Return what a caller hears if the broker did not take his call."""
    reason = str(error)
    if isinstance(error, TimeoutError | TimedOut):
        reason = f"no answer within {timeout_s:g} s (task_publish_timeout)"
    return OperationalError(f"the broker did not accept the task: {reason}")


def _give_up(sent: Sequence[tuple[Outgoing, Future[None]]]) -> None:
    """Have none of a call's messages sent again: who called is told that it failed."""
    for _, done in sent:
        done.cancel()


def _declare_box(channel: Channel, postbox: Postbox) -> None:
    try:
        declare(channel, postbox.queue)
    except PreconditionFailed:
        if not postbox.is_stream:
            raise
        # Another app keeps results for another time.
        channel.declare_queue(postbox.queue.name, passive=True)
