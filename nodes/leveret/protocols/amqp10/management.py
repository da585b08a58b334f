"""The links to the management node, which carry requests and responses like those of HTTP.

A request is a message with a path in `to` and a method in `subject`. The `subject` of the response
is a status code. `management/amqp10_management.py` carries the requests out.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from leveret.broker.channels.state import ChannelState

from .errors import INVALID_FIELD, PRECONDITION_FAILED, RESOURCE_LIMIT, TOO_LARGE, Failure
from .messages import PROPERTIES, VALUE, section, sections
from .performatives import Accepted, Attach, Disposition, Source, Target
from .session import Requests, Responses
from .values import SERIAL, Reader, Symbol, broken

if TYPE_CHECKING:
    from leveret.broker.connections.one_channel import Then

    from .codec import Message
    from .seams import Host
    from .session import Session

ADDRESS: Final = "/management"
CREDIT: Final = 8
"""Requests that a client may send before it has a response, as in RabbitMQ."""
REQUEST_BYTES_MAX: Final = 128 * 1024
"""A request is read at once, while others wait."""
_APPLICATION: Final = 0x74


class Request(NamedTuple):
    """A client's request to the management node."""

    method: str
    path: str
    body: object


class Response(NamedTuple):
    """The answer to a request. The body of an error is its text."""

    status: int
    body: object = None


Respond = Callable[[ChannelState, Request], Awaitable[Response]]


def is_for_management(attach: Attach) -> bool:
    """Say whether a link leads to the management node."""
    end = attach.source if attach.role else attach.target
    return isinstance(end, Source | Target) and end.address == ADDRESS


class Management:
    """See the module."""

    def __init__(self, host: Host, respond: Respond) -> None:
        self._host = host
        self._carry_out = respond
        self._unread: set[Responses] = set()
        """The links whose responses may be waiting for the client's window."""

    def attach(self, session: Session, attach: Attach) -> None:
        """Attach one of a pair of links.

        Raises:
            Failure: it is none.
        """
        if (attach.properties or {}).get("paired") is not True:
            raise Failure(INVALID_FIELD, f"a link to {ADDRESS} must have the property 'paired'")
        answer = Attach(
            attach.name,
            attach.handle,
            role=not attach.role,
            snd_settle_mode=1,
            rcv_settle_mode=0,
            source=attach.source,
            target=attach.target,
            properties={Symbol("paired"): True},
        )
        if attach.role:
            session.links[attach.handle] = Responses(session, attach.handle, attach.name)
            session.links[attach.handle].address = ADDRESS
            answer.initial_delivery_count = 0
            self._host.say(session, answer)
        else:
            link = Requests(session, attach.handle, attach.name)
            session.links[attach.handle] = link
            answer.max_message_size = REQUEST_BYTES_MAX
            link.address, link.credit = ADDRESS, CREDIT
            link.delivery_count = attach.initial_delivery_count or 0
            self._host.say(session, answer)
            self._host.out.append(session.flow(link))

    def take(self, link: Requests, message: Message) -> None:
        """Take a request.

        Raises:
            Failure: it cannot be answered, which ends the session.
        """
        session, first = link.session, message.first
        link.delivery_count = (link.delivery_count + 1) & SERIAL
        link.credit -= 1
        if message.is_aborted:
            return
        if message.is_too_large or len(message.payload or b"") > REQUEST_BYTES_MAX:
            raise Failure(TOO_LARGE, f"a request has more than {REQUEST_BYTES_MAX} bytes")
        answers = [
            one
            for one in session.links.values()
            if isinstance(one, Responses) and one.name == link.name
        ]
        if not answers or not answers[0].credit:
            detail = "there is no link with credit for the response to a request"
            raise Failure(PRECONDITION_FAILED, detail, scope="session")
        self._unread = {one for one in self._unread if one.waiting_bytes}
        if sum(one.waiting_bytes for one in self._unread) > self._host.flow.in_flight_bytes_max:
            detail = (
                "the responses that the client has not read exceed limits.in_flight_bytes. Open "
                "the session's incoming window before you send more requests"
            )
            raise Failure(RESOURCE_LIMIT, detail, scope="session")
        number, request = _request_of(message.payload or b"")
        if not first.settled:
            delivery_id = first.delivery_id or 0
            said = Disposition(True, delivery_id, delivery_id, True, Accepted())
            self._host.say(session, said)
        work = self._respond(link, answers[0], number, request)
        self._host.do(work, partial(self._host.detach, link))

    async def _respond(
        self, link: Requests, answers: Responses, number: object, request: Request
    ) -> Then:
        response = await self._carry_out(self._host.channel, request)
        return partial(self._responded, link, answers, number, response)

    def _responded(
        self, link: Requests, answers: Responses, number: object, response: Response
    ) -> None:
        session = link.session
        if session.is_ended or session.links.get(answers.handle) is not answers:
            return
        properties = [None, None, None, str(response.status), None, number]
        payload = (
            section(PROPERTIES, properties)
            + section(_APPLICATION, {"http:response": "1.1"})
            + section(VALUE, response.body)
        )
        session.transfer(self._host.out, answers, answers.delivery_count, payload)
        self._unread.add(answers)
        if link.credit <= CREDIT // 2:
            link.credit = CREDIT
            self._host.out.append(session.flow(link))


def _request_of(payload: bytes) -> tuple[object, Request]:
    """Return a request and its identifier.

    Raises:
        Failure: it is none.
    """
    found: dict[int, Any] = {}
    reader = Reader(payload)
    for code, _, start, _ in sections(payload):
        found[code] = reader.decode(start)[0]
    properties = found.get(PROPERTIES)
    match properties:
        case [number, _, str(path), str(method), *_] if VALUE in found:
            return number, Request(method, path, found[VALUE])
    raise broken(
        "a request needs the properties `to` and `subject`, and an amqp-value section as its body"
    )
