"""The ownership of a queue, the claim to a piece of its work, and their requests. No I/O."""

from __future__ import annotations

from typing import NamedTuple

from leveret.amqp import spec
from leveret.amqp.fields import Table, Value
from leveret.amqp.owners import GRACE_ARGUMENT, OWNER, OWNER_QUEUE

from .message import BaseMessage


class Ownership(NamedTuple):
    """The right to write as a queue's owner, from `Deliveries.ownership`.

    - `queue_id`: it differs for a new queue of the same name.
    - `number`: it starts at 1, and grows with each new owner.
    - `message_count`: how many messages the queue had when the consumer started or last resumed.
      They include all that former owners have written.
    - `takeovers`: how many owners in a row before this one didn't release the queue.
    - `recent_takeovers`: how many of them came in the last ten minutes, and were replaced after
      an owner last added a message. It is at most 100.
    - `delivery`: if you set it with `_replace`, it works as in `Claim` for other queues.

    Examples:
        >>> async def append(channel: Channel) -> None:
        ...     async with channel.consume("ledger", owner="worker-1") as entries:
        ...         await channel.publish(b"+5", "ledger", owner=entries.ownership)
    """

    queue: str
    queue_id: int
    number: int
    message_count: int
    takeovers: int
    recent_takeovers: int
    delivery: BaseMessage | None = None


class Claim(NamedTuple):
    """Says that `name` does the piece of a queue's work that `key` identifies.

    - `name`: with "", the claim is granted while nobody else has made one, and isn't recorded.
      A broker without owners accepts all publishes with such a claim.
    - `delivery`: the message with that work. Until it is stale, publishes aren't checked, and so
      take no extra time.

    Examples:
        >>> async def report(channel: Channel, order: Message) -> None:
        ...     claim = Claim("orders", "order-7", "worker-1", delivery=order)
        ...     await channel.publish(b"shipped", "results", owner=claim)
    """

    queue: str
    key: str
    name: str
    delivery: BaseMessage | None = None


def to_wire(owner: Ownership | Claim) -> list[Value]:
    """Return the array that names an owner."""
    return [owner[0], owner[1], owner[2]]


def is_nameless(owner: Ownership | Claim) -> bool:
    """Return whether `owner` only asks that nobody else has made a claim."""
    return isinstance(owner, Claim) and not owner.name


def needs_check(owner: Ownership | Claim, routing_key: str) -> bool:
    """Return whether the broker must check the owner of a message, even before a reconnect."""
    is_for_own_queue = type(owner) is Ownership and routing_key == owner.queue
    return is_for_own_queue or owner.delivery is None or owner.delivery.is_stale


def owner_arguments(owner: Value, grace_s: float | None) -> Table:
    """Return the arguments of a consumer or a request that names an owner."""
    if grace_s is None:
        return {OWNER: owner}
    return {OWNER: owner, GRACE_ARGUMENT: round(grace_s * 1000)}


def owner_request(owner: Ownership | Claim, grace_s: float | None = None) -> spec.QueueDeclare:
    """Return the method that makes a claim, or that releases an ownership."""
    arguments = owner_arguments(to_wire(owner), grace_s)
    return spec.QueueDeclare(queue=OWNER_QUEUE, passive=True, arguments=arguments)
