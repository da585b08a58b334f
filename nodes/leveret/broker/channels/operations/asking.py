"""Asking the catalog and queues' leaders for a channel, and what its client hears if none answers.

What a client may take as fresh is answered after a command or a barrier of the catalog's log, so
never by a node that is cut off; and what it was told of, it may use through any other node at once.
Only what concerns messages alone (publish, get) trusts what this
node knows: there the queue's own log decides.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeVar, cast

import trio

from leveret.actors import ActorStopped, this_turn
from leveret.amqp import errors
from leveret.broker.announcements.news import EVENT_EXCHANGE, EVENT_VHOST, EXCHANGE_OF_EVENTS
from leveret.broker.queues.messages import Count, QueueFailed, QueueGone, QueueRequest
from leveret.broker.queues.protocol import QueueCounts
from leveret.catalog.catalog import CatalogTimeout, ChangeRefused
from leveret.catalog.commands import (
    Command,
    DeclareQueue,
    Done,
    Refusal,
)
from leveret.catalog.model import Entity, Queue
from leveret.histories.records import is_history

from .naming import is_mine

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.actors import Ref
    from leveret.broker.channels.state import ChannelState


_Found = TypeVar("_Found")
_Answer = TypeVar("_Answer")
_Changed = TypeVar("_Changed", bound=Entity)

WITHIN_S: Final = 30.0
"""How long an operation waits for a majority or a leader before the client hears of it."""
LED_WITHIN_S: Final = 2.0
"""How long a declared or consumed queue may have no leader before the client is answered without:
longer than a change of leader takes, and far less than clients give a new connection (10 s)."""


def error_of_refusal(refusal: Refusal) -> errors.AmqpError:
    """Return what a client hears of a refusal of the catalog that its operation did not expect."""
    match refusal.kind, refusal.subject:
        case _, "node":
            return errors.connection_forced("this node is not a member of the cluster any more")
        case "limit", "queue":
            return errors.precondition_failed(
                f"cannot declare queue '{refusal.name}': queue limit in vhost '{refusal.vhost}' "
                f"({refusal.limit}) is reached"
            )
        case _, "vhost":
            return errors.connection_forced(f"vhost '{refusal.name}' is deleted")
        case "malformed", _:
            return errors.precondition_failed(f"invalid declaration: {refusal.name}")
    return errors.internal_error()


def error_of(error: ChangeRefused | QueueFailed) -> errors.AmqpError:
    """Return what a client hears when its operation fails by `error`."""
    if isinstance(error, ChangeRefused):
        return error_of_refusal(error.refusal)
    return errors.not_found(str(error))


async def make_event_exchange(channel: ChannelState, name: str) -> None:
    """Make the event exchange if that is what the client names, and it is not there yet.

    It comes with its first use, so that clusters that do not use it are as they were.
    """
    if (
        name == EVENT_EXCHANGE
        and channel.vhost == EVENT_VHOST
        and channel.services.catalog.model.exchange(EVENT_VHOST, EVENT_EXCHANGE) is None
    ):
        await change(channel, EXCHANGE_OF_EVENTS)


async def find(
    channel: ChannelState, look_up: Callable[[], _Found | None], error: errors.AmqpError
) -> _Found:
    """Return what `look_up` finds in a catalog that is up to date, or raise `error`."""
    await catch_up(channel)
    found = look_up()
    if found is None:
        raise error
    return found


async def still_there(channel: ChannelState, look_up: Callable[[], _Found | None]) -> _Found | None:
    """Return what a declaration finds there already; for what is missing, its command decides."""
    if look_up() is None:
        return None
    await catch_up(channel)
    await channel.services.catalog.known_everywhere()
    return look_up()


async def catch_up(channel: ChannelState) -> None:
    """Wait until this node's catalog holds all that any node has answered for.

    Raises:
        AmqpError: 506, no majority confirms it.
    """
    try:
        await channel.services.catalog.barrier(WITHIN_S)
    except CatalogTimeout:
        raise no_majority() from None


async def change(channel: ChannelState, command: Command[_Changed]) -> Done[_Changed]:
    """Have the catalog agree on `command`, and the nodes know of it.

    It counts only for what the channel publishes afterwards.

    Raises:
        ChangeRefused: as it stands, the catalog can't.
        AmqpError: 506, no majority confirms it.
    """
    catalog = channel.services.catalog
    await channel.publishing.all_routed()
    try:
        done = await catalog.change(command, WITHIN_S)
    except CatalogTimeout:
        raise no_majority() from None
    await catalog.known_everywhere()
    return done


async def declare(channel: ChannelState, command: DeclareQueue) -> Done[Queue]:
    """Declare a queue; one that is exclusive is owned even if nobody waits for it any more."""
    await channel.publishing.all_routed()
    await channel.services.catalog.wait_for_format(command)
    answers: list[Done[Queue] | Refusal] = []
    answered = trio.Event()

    def done(answer: Done[Queue] | Refusal) -> None:
        # It may answer `exists` for what this very command made, when that was said twice.
        if isinstance(answer, Done) and command.exclusive:
            queue = cast("Queue", answer.entity)
            if queue.exclusive and is_mine(channel, queue):
                channel.connection.exclusive_queues.own(queue)
        if isinstance(answer, Done) and is_history(command.name):
            # The run's start follows. If the actor runs by then, one sync stores both its copies.
            channel.services.directory.queue(cast("Queue", answer.entity).uid)
        answers.append(answer)
        answered.set()

    catalog = channel.services.catalog
    with this_turn():  # a single node answers within the turn
        catalog.submit(command, done)
    if not answers:
        with trio.move_on_after(WITHIN_S):
            await answered.wait()
    if not answers:
        raise no_majority()
    if isinstance(answers[0], Refusal):
        raise ChangeRefused(answers[0])
    await catalog.known_everywhere()
    return answers[0]


async def ask_queue(
    channel: ChannelState,
    queue: Queue,
    request: QueueRequest[_Answer],
    *,
    within_s: float = WITHIN_S,
) -> _Answer:
    """Ask the queue's leader, behind all that the channel has published.

    Raises:
        AmqpError: 404, there is no leader to answer, or to take what was published.
        QueueGone: it is deleted, or the channel is closed.
    """
    has_published = channel.publishing.under_way > 0
    try:
        with trio.fail_after(within_s):
            await channel.publishing.all_taken()
            ref = channel.services.directory.queue(queue.uid)
            if ref is None or channel.is_closed:
                raise QueueGone
            asked = cast("Ref[QueueRequest[_Answer]]", ref)
            return await asked.ask(request, within_s=within_s)
    except ActorStopped:
        raise QueueGone from None
    except trio.TooSlowError:
        others = ", or one that this channel published to," if has_published else ""
        raise errors.not_found(
            f"queue '{queue.name}' in vhost '{queue.vhost}'{others} has no leader: "
            "its node, or a majority of the nodes, is down or not reachable"
        ) from None
    finally:
        request.is_withdrawn = True


async def ask(
    channel: ChannelState, queue: Queue, request: QueueRequest[_Answer]
) -> _Answer | None:
    """Ask the queue's leader; None if the queue is deleted."""
    try:
        return await ask_queue(channel, queue, request)
    except QueueGone:
        return None


async def fill(channel: ChannelState, queue: Queue) -> QueueCounts | None:
    """Return how full a declared queue is; None if it is deleted.

    A replicated one without a leader is there all the same. It is told as this node's copy has it,
    so that programs that declare their queues first get to all the others.

    Raises:
        AmqpError: 404, nobody has answered for the node on which a transient queue lives.
    """
    directory = channel.services.directory
    # Longer each time, so that a leader that is slow to answer does at last: `WITHIN_S` in all.
    for within_s in (LED_WITHIN_S, 2 * LED_WITHIN_S, 4 * LED_WITHIN_S, 8 * LED_WITHIN_S):
        try:
            return await ask_queue(channel, queue, Count(), within_s=within_s)
        except QueueGone:
            return None
        except errors.AmqpError as error:
            no_leader = error
        if queue.shard and not directory.logs.is_led(queue):
            break
    if not queue.shard:
        raise no_leader
    state = directory.state(queue.uid)
    return QueueCounts(0 if state is None else state.live, 0, 0)


def no_majority() -> errors.AmqpError:
    """Return what a client hears when it waited too long for the catalog."""
    return errors.resource_error("no majority of the cluster's nodes is reachable")
