"""Brings the message `m` into each of its states, and observes its queue as a client does."""

from functools import partial

import trio

from leveret.broker.queues.leader.tracker import MessageState
from leveret.client import ClientError, Properties, outcomes

DELAY_S = 12
SYNC_S = 0.05
"""Disks are this slow, so that a message is still in a passing state when the first step begins."""


class Subject:
    """A queue with the message `m`. Each public method is a step, and returns what it sees."""

    def __init__(self, here, queue, stack, owner, observer, *, is_stream):
        self.here = here
        self.queue = queue
        self.stack = stack
        self.owner = owner
        """The channel, without confirms, that publishes and holds `m`."""
        self.observer = observer
        self.is_stream = is_stream
        self.held = self.last = None
        self.due_s = 0

    async def publish(self):
        """Publish `n`, with the group and key of `m`, and a higher priority and subpriority."""
        properties = Properties(delivery_mode=2, priority=2, correlation_id="a")
        headers = {"group": "a", "x-leveret-subpriority": 1}
        try:
            await self.observer.publish(b"n", self.queue, properties=properties, headers=headers)
        except ClientError:
            return "refused"

    async def delete_key(self):
        await self.observer.delete_key(self.queue, "a")

    async def wait(self):
        """Wait for longer than any setting's time, but not until `m` is due."""
        await trio.sleep(5)

    async def resume(self):
        """Requeue `m` if it is held, or wait until it is due."""
        if self.held:
            await self.held.nack()
        await trio.sleep_until(max(self.due_s, trio.current_time()) + 0.5)

    async def get(self):
        self.last = await self.observer.get(self.queue)
        return self.last.body.decode() if self.last else "-"

    async def requeue(self):
        if self.last:
            await self.last.nack()
        await trio.sleep(0.5)

    async def reject(self):
        if self.last:
            await self.last.reject()
        await trio.sleep(0.5)

    async def drain(self):
        """Return the messages that a new consumer gets. A tombstone shows as `x`."""
        offset = "first" if self.is_stream else None
        async with self.observer.consume(self.queue, offset=offset) as deliveries:
            return await _bodies(deliveries)

    async def compete(self):
        """Return what each of two consumers gets of `n` and the resumed `m`."""
        consume = partial(self.observer.consume, self.queue)
        async with consume() as first, consume() as second:
            await self.publish()
            await self.resume()
            return f"{await _bodies(first)}/{await _bodies(second)}"

    async def bind(self):
        """Give the dead letters a queue."""
        await self.observer.declare_queue(f"{self.queue}.dead")
        await self.observer.bind_queue(f"{self.queue}.dead", self.queue, "#")

    async def dead(self):
        """Return the first dead letter, with its reason and any new routing key."""
        if not (letter := await self.observer.get(f"{self.queue}.dead")):
            return "-"
        reason = letter.headers["x-first-death-reason"]
        key = letter.routing_key.removeprefix(self.queue)
        return ":".join(filter(None, [letter.body.decode(), reason, key]))

    async def exists(self):
        answer = await self.here.api.call("GET", f"/api/queues/%2F/{self.queue}")
        return {200: "exists", 404: "deleted"}[answer.status]

    async def purge(self):
        return str(await self.observer.purge_queue(self.queue))

    async def crash(self):
        await self.here.cluster.kill(1)
        await self.here.cluster.start(1)
        self.held = None


async def _bodies(deliveries):
    bodies = ""
    with trio.move_on_after(0.5):
        async for message in deliveries:
            bodies += message.body.decode() or "x"
            await message.ack()
    return bodies or "-"


async def _publish(subject, **headers):
    properties = Properties(delivery_mode=2, priority=1, correlation_id="a")
    headers["group"] = "a"
    await subject.owner.publish(b"m", subject.queue, properties=properties, headers=headers)


async def _occupy_log(subject):
    """Publish to another queue of the shard, so that the next command waits for a sync."""
    await subject.owner.publish(b"", "neighbour", properties=Properties(delivery_mode=2))
    await trio.sleep(0.0001)


async def _defer(subject):
    """A node defers only a publish that closely follows others."""
    for _ in range(2):
        await _occupy_log(subject)
    await _publish(subject)


async def _store(subject, **headers):
    await _publish(subject, **headers)
    await trio.sleep(4 * SYNC_S)


async def _delay(subject):
    subject.due_s = trio.current_time() + DELAY_S
    await _store(subject, **{"x-delay": DELAY_S * 1000})


async def _take(subject, *, no_ack=False):
    await _store(subject)
    if no_ack:
        await _occupy_log(subject)
    if not subject.is_stream:
        message = await subject.owner.get(subject.queue, no_ack=no_ack)
        await _occupy_log(subject)
        return message
    deliveries = subject.owner.consume(subject.queue, offset="first", prefetch=1)
    return await anext(await subject.stack.enter_async_context(deliveries))


async def _hold(subject):
    subject.held = await _take(subject)


async def _retry(attempt, subject):
    is_accepted = await outcomes.retry(subject.owner, await _take(subject), DELAY_S, attempt)
    assert is_accepted != subject.is_stream
    subject.due_s = trio.current_time() + DELAY_S
    await trio.sleep(4 * SYNC_S)


async def _retry_by_raw_request(subject, *, is_reserved=False):
    tag = (await _take(subject)).delivery_tag
    request = {"x-outcome": "retry", "x-delivery-tag": tag, "x-delay": DELAY_S * 1000}
    request["x-reserved"] = is_reserved
    await subject.owner.declare_queue("amq.leveret.outcome", passive=True, arguments=request)
    subject.due_s = trio.current_time() + DELAY_S
    await trio.sleep(4 * SYNC_S)


async def _ack(subject):
    await (await _take(subject)).ack()


async def _requeue(subject):
    message = await _take(subject)
    if not subject.is_stream:  # A stream has no such state.
        await message.nack()


async def _expire(subject):
    outcomes.expire(await _take(subject))


STATES = {
    "deferred": (_defer, None),
    "ready": (_store, MessageState.READY),
    "delayed": (_delay, MessageState.DELAYED),
    "held": (_hold, MessageState.HELD),
    "retrying": (partial(_retry, outcomes.Attempt(1)), MessageState.DELAYED),
    "task-retry": (partial(_retry, outcomes.Attempt(1, eta="2030")), MessageState.DELAYED),
    "raw-retry": (_retry_by_raw_request, MessageState.DELAYED),
    "reserved": (partial(_retry_by_raw_request, is_reserved=True), MessageState.DELAYED),
    "settling": (_requeue, MessageState.SETTLING),
    "acked": (_ack, MessageState.ACKED),
    "withdrawn": (_expire, MessageState.WITHDRAWN),
    "removing": (partial(_take, no_ack=True), MessageState.REMOVING),
}
"""How to reach each state, and the leader's name for it. A deferred message isn't stored yet."""
