"""A subscription of a stream connection: it reads the replica on its own node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from leveret.actors import is_slice_over
from leveret.broker.queues.replicated import stream_commands
from leveret.storage import DamagedEntry

from . import codec, frames
from .descriptions import SubscriptionSeen
from .frames import OffsetSpec, Start
from .reading import read_chunk, resolve, wanted_by

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.broker.queues.logs.shard import Shard
    from leveret.broker.queues.messages import LocalConsumer
    from leveret.broker.queues.replicated.stream_state import Member
    from leveret.catalog.model import Queue

    from .frames import Subscribe
    from .seams import Host

CHUNK_COST_BYTES: Final = 2_048
MESSAGE_COST_BYTES: Final = 512
"""Reading a chunk, and converting a message, take about as long as sending so many bytes."""


class Subscription:
    """See the module."""

    def __init__(
        self, host: Host, request: Subscribe, queue: Queue, shard: Shard, consumer: LocalConsumer
    ) -> None:
        """consumer: stands for this subscription where the stream's consumers are counted."""
        self._host = host
        self.number = request.subscription
        self.queue = queue
        self.shard = shard
        self.consumer = consumer
        self._properties = request.properties
        self.size_bytes = frames.size_of(request)
        self.credit: int = request.credit
        self._consumed = 0
        self.position: int | None = None
        """The sequence number of the next message; None while the subscription is inactive."""
        self.turns: Turns | None = None
        """None unless it is a single active consumer."""
        self.spec = request.spec
        self._wanted = wanted_by(request.properties)

    def describe(self) -> SubscriptionSeen:
        """Return what operators see."""
        state, position = self.shard.state(self.queue.uid), self.position
        lag = 0 if state is None or position is None else state.next - max(position, state.first)
        return SubscriptionSeen(
            stream=self.queue.name,
            subscription_id=self.number,
            credits=self.credit,
            consumed=self._consumed,
            offset=0 if position is None else position - 1,
            offset_lag=lag,
            active=position is not None,
            activity_status="up"
            if self.turns is None
            else "single_active"
            if position
            else "waiting",
            properties=self._properties,
        )

    def start(self, spec: OffsetSpec) -> None:
        """Start to read."""
        self.position = resolve(self.shard.state(self.queue.uid), spec)

    def deliver(self, budget_bytes: int, *, version: int) -> int:
        """Send chunks while there is credit and budget; return the remaining budget."""
        state = self.shard.state(self.queue.uid)
        position = self.position
        if position is None or state is None:
            return budget_bytes
        if position >= state.next:
            self.position = state.next  # less than before if a `written` stream has lost its end
            return budget_bytes
        if self.credit <= 0 or state.is_paused:
            return budget_bytes
        position = max(position, state.first)
        committed = state.first_of_last_entry() - 1 if version == 2 else None
        messages = 0
        while self.credit > 0 and budget_bytes > 0 and position < state.next:
            try:
                chunk, entries = read_chunk(self.shard, state, position, self._wanted)
            except DamagedEntry:
                self._host.deliver_later()
                break
            position = chunk.first + chunk.messages
            budget_bytes -= chunk.size + CHUNK_COST_BYTES
            if not chunk.log_entry:
                budget_bytes -= chunk.messages * MESSAGE_COST_BYTES
                if is_slice_over():
                    budget_bytes = 0
            if entries is not None:
                head = codec.deliver_head(
                    self.number,
                    offset=chunk.first - 1,
                    messages=chunk.messages,
                    entries=chunk.entries,
                    size=chunk.size,
                    crc=chunk.crc,
                    stamp_ms=chunk.stamp_ms,
                    reference_size=chunk.reference_size,
                    committed=committed,
                )
                self._host.send_stored(self.queue, head, entries)
                self.credit -= 1
                messages += chunk.messages
        self.position = position
        self._consumed += messages
        self._host.count_delivered(self.queue, messages)
        return budget_bytes


class Turns:
    """Activates and deactivates a subscription as its group in the replicated state says."""

    def __init__(self, host: Host, subscription: Subscription, name: str, member: Member) -> None:
        self._host = host
        self._subscription = subscription
        self._name = name
        self._member = member
        self.asked: int | None = None
        """The correlation id of the consumer update that the client hasn't answered yet."""
        self._is_active = False
        """What the client was told last."""
        self._is_submitting = False
        self._next = 0
        """The stream's next offset when the client was asked. It may take long to answer."""

    def join(self, partition: int, then: Callable[[], None]) -> None:
        """Join the group, and call `then` before the first consumer update."""
        self._submit(stream_commands.JOIN, partition, then=then)

    def leave(self) -> None:
        """Leave the group."""
        self._submit(stream_commands.LEAVE)

    def look(self) -> bool:
        """Follow the group; return False if the leader has removed this subscription from it."""
        if self._is_submitting:
            return True
        subscription = self._subscription
        state = subscription.shard.state(subscription.queue.uid)
        group = state.stream.groups.get(self._name) if state and state.stream else None
        if state is None or group is None or self._member not in group.members:
            return False
        if self.asked is None and group.active == self._member:
            is_wanted = group.wanted == self._member
            if is_wanted != self._is_active:
                self._is_active, subscription.position = is_wanted, None
                self._next = state.next - 1
                self.asked = self._host.ask_consumer(subscription.number, is_active=is_wanted)
            elif not is_wanted:
                self._submit(stream_commands.STEP_DOWN)
        return True

    def answered(self, spec: OffsetSpec) -> None:
        """Take the client's answer to the consumer update."""
        self.asked = None
        if self._is_active:
            if spec.start is Start.UNCHANGED:
                spec = self._subscription.spec
            if spec.start is Start.NEXT:
                spec = OffsetSpec(Start.OFFSET, self._next)
            self._subscription.start(spec)
        else:
            self._submit(stream_commands.STEP_DOWN)

    def _submit(self, operation: int, *more: int, then: Callable[[], None] | None = None) -> None:
        def applied(_: object) -> None:
            self._is_submitting = False
            if then is not None:
                then()

        queue = self._subscription.queue
        command = stream_commands.command(operation, queue.uid, self._name, self._member, *more)
        self._is_submitting = True
        self._host.submit(queue, command, applied)
