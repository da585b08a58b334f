"""The properties of a publish that the broker looks at: refused, or written anew. Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from leveret.amqp import errors
from leveret.amqp.editing import EditedHeader
from leveret.amqp.fields import encode_shortstr
from leveret.amqp.properties import (
    EXPIRATION,
    HEADERS,
    REPLY_TO,
    USER_ID,
    Properties,
    flags,
    with_reply_to,
)
from leveret.broker.queues.replicated.message_life import has_life, read_delay, read_expiration
from leveret.broker.replies import REPLY_QUEUE, ReplyConsumer
from leveret.broker.wire_types import wire_type

LOOKED_AT: Final = EXPIRATION | HEADERS | REPLY_TO | USER_ID
"""Flags of these properties; a header without them is stored as it came."""

NO_COPIES: Final[tuple[str, ...]] = ()

_REPLY_QUEUE: Final = encode_shortstr(REPLY_QUEUE)
_COPIES: Final = b"CC"
"""What the octets of a header table contain if CC or BCC may be there."""


class Checked(NamedTuple):
    """A publish whose properties were looked at."""

    header: bytes
    """The content header to store."""
    has_lives: bool
    """It expires, or may be delayed."""
    copies: tuple[str, ...]
    """Routing keys besides its own."""


def checked(
    header: bytes,
    *,
    user: str,
    replies: ReplyConsumer | None,
    impersonates: Callable[[], bool] = lambda: False,
) -> Checked:
    """Look at a publish with the content header `header`.

    user: who publishes. replies: where the replies to the channel's requests go. impersonates:
        says whether the user may name another one; asked if it does.

    Raises:
        AmqpError: 406, a property is not what it may be.
    """
    present = flags(header)
    copies = NO_COPIES
    expiration: str | None = None
    if present & (EXPIRATION | USER_ID) or (present & REPLY_TO and _REPLY_QUEUE in header):
        properties = Properties.decode(header)
        if properties.reply_to == REPLY_QUEUE:
            if replies is None:
                raise errors.precondition_failed("fast reply consumer does not exist")
            header = with_reply_to(header, replies.name)
        if properties.user_id not in {None, user} and not impersonates():
            raise errors.precondition_failed(
                f"user_id property set to '{properties.user_id}' "
                f"but authenticated user was '{user}'"
            )
        expiration = properties.expiration
    if present & HEADERS and _COPIES in header:
        header, copies = _copied(header)
    has_lives = has_life(header)
    if has_lives:
        _check_spans(header, expiration)
    return Checked(header, has_lives, copies)


def _copied(header: bytes) -> tuple[bytes, tuple[str, ...]]:
    """Return the header without BCC, and the keys in CC and BCC.

    Raises:
        AmqpError: 406, one of them is no list.
    """
    try:
        edited = EditedHeader(header)
    except errors.AmqpError:
        return header, NO_COPIES  # what nobody can read asks for nothing
    keys: list[str] = []
    for name in ("CC", "BCC"):
        value = edited.get(name)
        if value is None:
            continue
        if not isinstance(value, list):
            raise errors.precondition_failed(
                f'invalid message: {{unacceptable_type_in_header,"{name}",{wire_type(value)}}}'
            )
        keys += [key for key in value if isinstance(key, str)]
    if "BCC" in edited:
        edited.discard("BCC")
        header = edited.encode()
    return header, tuple(keys)


def _check_spans(header: bytes, expiration: str | None) -> None:
    """Accept or refuse the times that a message asks for.

    Raises:
        AmqpError: 406, they are no numbers of milliseconds, or more than ten years.
    """
    if expiration is not None:
        try:
            read_expiration(expiration)
        except ValueError as error:
            raise errors.precondition_failed(
                f"invalid expiration '{expiration}': {error}"
            ) from None
    try:
        read_delay(header)
    except ValueError as error:
        raise errors.precondition_failed(f"invalid header 'x-delay': {error}") from None
