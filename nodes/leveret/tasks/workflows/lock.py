"""Makes one worker the owner of a workflow run, and the exclusive consumer of its history.

The broker refuses the writes of a former owner, and an owner that reconnects in time keeps its run.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from leveret.amqp import Method, Properties, spec
from leveret.client import (
    Channel,
    ClientError,
    Connection,
    ConnectionLost,
    Message,
    Ownership,
    lowlevel,
)
from leveret.client.deliveries import Deliveries
from leveret.client.loops import current_loop
from leveret.task_protocol.ids import new_id

NO_TIMEOUT_CONSUMER_ARGUMENTS: Final = {"x-consumer-timeout": 0}
"""Turns off the consumer timeout, because a worker holds a run for as long as its steps take."""
OWNER_GRACE_S: Final = 3.0
"""How long a worker waits for a run's disconnected owner, before it takes the run over."""


class RunLock:
    """One worker's lock on the run whose history is the queue `run`."""

    _channel: Channel
    _deliveries: Deliveries

    def __init__(self, connection: Connection, run: str) -> None:
        self.ownership: Ownership | None = None
        self.first_delivery: Message | None = None
        """The first message since the consumer started or resumed. It is stale in between."""
        self._connection = connection
        self._run = run
        self.is_lost = False
        """Whether this worker won't get the lock back."""

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[None]:
        """Hold the lock during a block. Without a `release`, its end looks like a crash.

        Raises:
            AccessRefused: another worker has the run. NotFound: the run doesn't exist.
        """
        self._channel = self._connection.channel(confirms=False)
        lowlevel.open_nowait(self._channel)  # shares a round trip with the consume
        try:
            self._deliveries = self._channel.consume(
                self._run,
                prefetch=0,
                exclusive=True,
                arguments=NO_TIMEOUT_CONSUMER_ARGUMENTS,
                owner=new_id(),
                grace_s=OWNER_GRACE_S,
            )
            await lowlevel.start_consumer(self._deliveries)
            self.ownership = self._deliveries.ownership
            yield
        finally:
            # Close the channel without cancelling the consumer first. Otherwise the next worker
            # would miss the records that this channel still holds.
            await self._channel.close()

    async def receive(
        self, on_message: Callable[[Message], None], on_resumed: Callable[[], None]
    ) -> None:
        """Pass on the history's messages. After `on_resumed`, they begin again with the first.

        Raises:
            ClientError: another worker has taken the run over, or the run was deleted.
        """

        def take(message: Message) -> None:
            if self.ownership is not self._deliveries.ownership:
                self.ownership = self._deliveries.ownership
                self.first_delivery = None
                on_resumed()
            self.first_delivery = self.first_delivery or message
            on_message(message)

        try:
            await self._deliveries.hand_to(take)
        except ClientError:
            self.is_lost = True
            raise

    @property
    def is_held(self) -> bool:
        """Whether the lock is neither lost nor waiting for a reconnect. Any thread may ask."""
        first = self.first_delivery
        return not self.is_lost and (first is None or not first.is_stale)

    def start_request(self, method: Method, reply: type[Method]) -> Callable[[], Awaitable[object]]:
        """Send a request about the run's queue. Return a function that waits for the reply.

        It isn't repeated after a reconnect, when the queue may belong to another worker or run.

        Raises:
            ConnectionLost: the lock isn't held.
        """
        if not self.is_held:
            raise ConnectionLost("the worker has lost its connection, or its lock on the run")
        core = lowlevel.channel_core(self._channel)
        call = core.call(method, reply, is_repeatable=False)
        # Otherwise the client would bind the queue again after each reconnect.
        call.on_done = lambda _: core.topology.forget_queue(self._run)
        return partial(current_loop().wait_for, call)

    async def delete_run(self) -> None:
        """Delete the run's queue, which leaves nothing to release."""
        lowlevel.expect_cancel(self._deliveries)
        wait_for_reply = self.start_request(spec.QueueDelete(queue=self._run), spec.QueueDeleteOk)
        await wait_for_reply()
        self.is_lost = True

    def try_publish(self, body: bytes, queue: str, properties: Properties) -> None:
        """Publish without a confirm, if that is possible at once and under the lock."""
        if self.is_held and not self._connection.blocked:
            header = properties.encode(len(body))
            lowlevel.channel_core(self._channel).publish("", queue, header, body, mandatory=False)

    @property
    def record_owner(self) -> Ownership:
        """The `owner` for the history's records."""
        assert self.ownership is not None, "the consumer has started"
        return self.ownership

    @property
    def task_owner(self) -> Ownership:
        """The `owner` for a step's task, which the broker checks only after a reconnect."""
        if self.is_held:
            return self.record_owner._replace(delivery=self.first_delivery)
        return self.record_owner

    @property
    def record_count(self) -> int:
        """How many records the broker has counted when the consumer started or resumed."""
        return self.record_owner.message_count

    @property
    def takeovers(self) -> int:
        """How many owners in a row before this worker didn't release the run."""
        return self.record_owner.takeovers

    @property
    def recent_takeovers(self) -> int:
        """How many of those came recently, and after an owner's last record."""
        return self.record_owner.recent_takeovers

    def release(self) -> None:
        """Let the next worker take the run at once, and trust that its history shows all work."""
        if not self.is_lost:
            self._channel.release_ownership(self.record_owner)
