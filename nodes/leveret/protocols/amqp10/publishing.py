"""What a connection's client publishes, and what it hears of that."""

from __future__ import annotations

from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING

from leveret.amqp.delivery import encode_route
from leveret.amqp.errors import ProtocolError
from leveret.amqp.fields import cut_shortstr
from leveret.broker.channels.operations.exchanges import find_exchange
from leveret.broker.channels.publishing import no_exchange

from .addresses import Route, parse_target
from .errors import (
    PRECONDITION_FAILED,
    TOO_LARGE,
    TRANSFER_LIMIT,
    UNAUTHORIZED,
    Failure,
    failure_of,
)
from .messages import converted
from .performatives import Composite, Disposition, Rejected, Released, error_said
from .session import CREDIT, Incoming
from .values import SERIAL, Symbol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.broker.connections.one_channel import Then

    from .codec import Message
    from .seams import Host


class Publishing:
    """See the module."""

    def __init__(self, host: Host, message_size_max: int) -> None:
        self._host = host
        self._message_size_max = message_size_max
        self._published: dict[int, tuple[Incoming, int]] = {}
        """By confirm number, ascending: the link and the delivery-id."""

    def take(self, link: Incoming, message: Message) -> None:
        """Take what came on a link; what is wrong with it ends that."""
        link.delivery_count = (link.delivery_count + 1) & SERIAL
        link.credit -= 1
        try:
            if link.credit < 0:
                raise Failure(
                    TRANSFER_LIMIT, "the client sent more messages than its link credit allows"
                )
            if message.is_too_large:
                detail = f"message size exceeds maximum ({self._message_size_max} bytes)"
                raise Failure(TOO_LARGE, detail)
            # A resumed transfer without a message only tells the state of one that we've forgotten.
            if not message.is_aborted and (message.payload or not message.first.resume):
                self._publish(link, message)
        except ProtocolError as error:
            self._host.detach(link, failure_of(error))
        else:
            self._give_credit(link)

    def _publish(self, link: Incoming, message: Message, *, is_ready: bool = False) -> None:
        """Publish a message.

        is_ready: this node had the time to hear of its exchange.

        Raises:
            Failure, AmqpError: the client may publish no such message.
        """
        first, found = message.first, converted(message.payload or b"")
        self._check_user(found.user_id)
        route = link.route
        if route is None:
            try:
                route = parse_target(found.to or "")
            except Failure as error:
                self._reject(link, message, Failure(PRECONDITION_FAILED, error.description))
                return
        elif not link.has_key:
            route = Route(route.exchange, cut_shortstr(found.subject or ""))
        publishing, octets = self._host.channel.publishing, encode_route(*route)
        if not publishing.publish(octets, found.header, found.body, mandatory=True):
            missing = failure_of(no_exchange(self._host.vhost, route.exchange))
            if link.route is not None:
                if not first.settled:
                    self._tell([(link, first.delivery_id or 0)], Released())
                raise missing
            if is_ready:
                self._reject(link, message, missing)
            else:
                again = partial(self._publish_again, link, message)
                self._host.do(self._wait_for(route.exchange, again), lambda _: again())
        elif not first.settled:
            assert publishing.confirms is not None, "all are confirmed"
            self._published[publishing.confirms.issued] = link, first.delivery_id or 0
            link.unconfirmed += 1

    def _check_user(self, user_id: bytes | None) -> None:
        if (
            user_id is not None
            and user_id != self._host.user.encode()
            and not self._host.rights.impersonates()
        ):
            raise Failure(
                UNAUTHORIZED,
                f"user_id property set to '{user_id.decode(errors='replace')}' "
                f"but authenticated user was '{self._host.user}'",
            )

    async def _wait_for(self, exchange: str, then: Then) -> Then:
        """Wait until this node has heard of an exchange, or knows that there is none."""
        await find_exchange(self._host.channel, exchange)
        return then

    def _publish_again(self, link: Incoming, message: Message) -> None:
        if not link.is_detached:
            try:
                self._publish(link, message, is_ready=True)
            except ProtocolError as error:
                self._host.detach(link, failure_of(error))

    def _reject(self, link: Incoming, message: Message, failure: Failure) -> None:
        """Tell the client that one message cannot be published.

        Raises:
            Failure: there is no other way to tell it.
        """
        first = message.first
        if first.settled:
            tag: dict[str, object] = {Symbol("delivery-tag"): first.delivery_tag}
            raise Failure(failure.condition, failure.description, info=tag)
        self._tell([(link, first.delivery_id or 0)], Rejected(error_said(failure)))

    def _give_credit(self, link: Incoming) -> None:
        """Let a client go on that can send little more, unless it has to wait for the queues."""
        if link.credit <= CREDIT // 2 and link.unconfirmed < CREDIT and not link.is_detached:
            link.credit = CREDIT
            self._host.out.append(link.session.flow(link))

    def confirmed(self, tag: int, outcome: Composite, *, multiple: bool) -> None:
        """Tell the client what became of the message with a confirm number, or of all up to it."""
        tags = [tag]
        if multiple:
            tags = list(takewhile(lambda one: one <= tag, self._published))
        found = [self._published.pop(one) for one in tags if one in self._published]
        self._tell(found, outcome)
        for link, _ in found:
            link.unconfirmed -= 1
        for link in dict.fromkeys(link for link, _ in found):
            self._give_credit(link)

    def _tell(self, found: Sequence[tuple[Incoming, int]], outcome: Composite) -> None:
        """Tell the client what became of messages, of those in a row at once."""
        first = 0
        for at, (link, delivery_id) in enumerate(found):
            following = found[at + 1] if at + 1 < len(found) else None
            if (
                following is not None
                and following[0].session is link.session
                and following[1] == delivery_id + 1
            ):
                continue
            said = Disposition(True, found[first][1], delivery_id, True, outcome)
            self._host.say(link.session, said)
            first = at + 1
