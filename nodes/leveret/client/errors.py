"""What can go wrong, each error with what to do about it.

`ClientError` is the base of all. An error that the broker sent carries its reply code and text;
the broker's text stays first in the message, for those who search for it.
"""

from __future__ import annotations

import copy
import errno
import os
import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.amqp import Properties

_INEQUIVALENT: Final = re.compile(
    r"inequivalent arg '(?P<name>[^']*)' for (?P<what>queue|exchange) '(?P<of>[^']*)'.*?"
    r"received (?P<wanted>.*?) but current is (?P<current>.*)"
)
_REFUSED: Final = os.strerror(errno.ECONNREFUSED)
_TOO_LARGE: Final = re.compile(
    r"message size \d+ (?:is )?larger than (?:configured )?max size (\d+)"
)


class ClientError(Exception):
    """The base class of the client's errors.

    Examples:
        >>> issubclass(ConnectFailed, ClientError)
        True
    """


class InvalidUrl(ClientError, ValueError):
    """The URL is malformed. The message says where."""


class Misuse(ClientError, RuntimeError):
    """The program made a call that isn't allowed. The message says what to call instead."""


class ConnectFailed(ClientError):
    """No address could be reached. `attempts` lists each address with its reason.

    Examples:
        >>> error = ConnectFailed([("a:5672", "connection refused"), ("b:5672", "timed out")])
        >>> print(error)
        no broker could be reached:
          a:5672: connection refused
          b:5672: timed out
    """

    def __init__(self, attempts: Sequence[tuple[str, str]]) -> None:
        lines = "".join(f"\n  {address}: {reason}" for address, reason in attempts)
        if attempts and all(reason == _REFUSED for _, reason in attempts):
            lines += "\nNothing is listening there: start the broker, or correct the host and port."
        super().__init__(f"no broker could be reached:{lines}")
        self.attempts = list(attempts)

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.attempts,)


class BrokerError(ClientError):
    """The base class of the broker's errors, which have a `reply_code` and a `reply_text`.

    Examples:
        >>> BrokerError("404 …", reply_code=404, reply_text="NOT_FOUND - …").reply_code
        404
    """

    def __init__(self, text: str, *, reply_code: int = 0, reply_text: str = "") -> None:
        super().__init__(text)
        self.reply_code = reply_code
        self.reply_text = reply_text


class AuthenticationRefused(BrokerError):
    """The broker refused the user name, password or certificate. Retrying won't help."""


class VirtualHostRefused(BrokerError):
    """The virtual host does not exist, or the user may not use it."""


class ConnectionClosed(BrokerError):
    """The connection is closed for good, so open a new one.

    If the reply code is 0, it wasn't the broker that closed it.
    """


class ConnectionLost(ConnectionClosed):
    """The connection broke, and the call's outcome is unknown.

    Check whether the call took effect, and repeat it if it didn't.
    """


class TransactionLost(ConnectionLost):
    """The connection broke, and the broker rolled the transaction back. Repeat all of it."""


class ReplyLost(ConnectionLost):
    """The connection broke after a request, so its reply can't arrive.

    If repeating the request is harmless, call again, or pass `resend=True`.
    """


class ChannelClosed(BrokerError):
    """The broker closed the channel because of an error, or the program closed it.

    The channel of a robust connection stays usable after an error.
    """


class NotFound(ChannelClosed):
    """404: the queue or exchange doesn't exist. Declare it first."""


class AccessRefused(ChannelClosed):
    """403: the user lacks a permission, or the queue has an exclusive consumer."""


class ResourceLocked(ChannelClosed):
    """405: the queue is exclusive to another connection."""


class PreconditionFailed(ChannelClosed):
    """406: the object exists with other arguments, is in use, or isn't empty.

    If an argument differs, `differs` has its name, the requested value and the current value.

    Examples:
        >>> error = channel_error(406, "PRECONDITION_FAILED - inequivalent arg 'durable' for queue "
        ...     "'q' in vhost '/': received 'false' but current is 'true'")
        >>> error.differs
        ('durable', "'false'", "'true'")
    """

    @property
    def differs(self) -> tuple[str, str, str] | None:
        found = _INEQUIVALENT.search(self.reply_text)
        return (found["name"], found["wanted"], found["current"]) if found else None


class MessageTooLarge(PreconditionFailed):
    """The body exceeds the broker's limit. Split it, or store it and send a reference.

    Examples:
        >>> channel_error(406, "PRECONDITION_FAILED - message size 9 is larger than configured "
        ...     "max size 8").size_max
        8
    """

    @property
    def size_max(self) -> int:
        """The broker's limit in bytes, or 0 if it is unknown."""
        found = _TOO_LARGE.search(self.reply_text)
        return int(found[1]) if found else 0


class Unroutable(BrokerError):
    """A mandatory message matched no queue. Declare or bind the queue.

    The error has the message's `exchange`, `routing_key`, `body` and `properties`.
    """

    exchange: str = ""
    routing_key: str = ""
    body: bytes = b""
    properties: Properties | None = None


class PublishRefused(ClientError):
    """The broker refused a message, because a queue is full or unavailable. Try again later."""


class ConsumerCancelled(ClientError):
    """The broker cancelled the consumer, because its queue was deleted or is unavailable.

    Declare the queue, and consume again.
    """


class TimedOut(ClientError, TimeoutError):
    """A call of the blocking client took too long. It may still take effect."""


class AlreadySettled(Misuse):
    """The message was acknowledged or rejected before, or was delivered with `no_ack`."""


def channel_error(reply_code: int, reply_text: str) -> ChannelClosed:
    """The error for a channel.close of the broker.

    Examples:
        >>> type(channel_error(404, "NOT_FOUND - no queue 'q' in vhost '/'")).__name__
        'NotFound'
    """
    cls = _BY_CODE.get(reply_code, ChannelClosed)
    text = f"{reply_code} {reply_text}"
    if reply_code == 406:
        found = _INEQUIVALENT.search(reply_text)
        if found:
            text += (
                f"\n{found['what']} {found['of']!r} exists with a different {found['name']!r}: "
                f"you asked for {found['wanted']}, it has {found['current']}. "
                "Declare it with the existing value, or delete it first."
            )
        elif _TOO_LARGE.search(reply_text):
            cls = MessageTooLarge
            text += "\nSplit the message, or store it elsewhere and send a reference."
    elif reply_code in _DO:
        text += f"\n{_DO[reply_code]}"
    return cls(text, reply_code=reply_code, reply_text=reply_text)


def connection_error(reply_code: int, reply_text: str) -> BrokerError:
    """The error for a connection.close of the broker.

    Examples:
        >>> str(connection_error(320, "CONNECTION_FORCED - shutdown"))
        '320 CONNECTION_FORCED - shutdown'
    """
    return ConnectionClosed(
        f"{reply_code} {reply_text}", reply_code=reply_code, reply_text=reply_text
    )


def is_passing(error: ClientError) -> bool:
    """Whether the broker refused for want of nodes: the same may be asked again later.

    Examples:
        >>> is_passing(channel_error(404, "NOT_FOUND - queue 'q' in vhost '/' has no leader: …"))
        True
    """
    if not isinstance(error, BrokerError):
        return False
    return error.reply_code == 506 or (
        error.reply_code == 404 and "has no leader" in error.reply_text
    )


def again(error: ClientError) -> ClientError:
    """A fresh copy of an error that several callers get: each raise adds to its traceback.

    Examples:
        >>> error = ClientError("gone")
        >>> again(error) is error, str(again(error))
        (False, 'gone')
    """
    return copy.copy(error)


_DO: Final = {
    404: "Declare the queue or exchange first, or correct its name or the virtual host in the URL.",
    405: (
        "The queue is exclusive to the connection that declared it. Use that connection, or "
        "another queue."
    ),
}
_BY_CODE: Final[dict[int, type[ChannelClosed]]] = {
    403: AccessRefused,
    404: NotFound,
    405: ResourceLocked,
    406: PreconditionFailed,
}
