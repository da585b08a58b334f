"""What goes wrong, in AMQP 1.0's conditions with RabbitMQ's texts."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

from leveret.amqp.errors import AmqpError, ProtocolError

if TYPE_CHECKING:
    from collections.abc import Mapping

Scope = Literal["link", "session", "connection"]

DECODE: Final = "amqp:decode-error"
FRAMING: Final = "amqp:connection:framing-error"
HANDLE_IN_USE: Final = "amqp:session:handle-in-use"
ILLEGAL_STATE: Final = "amqp:illegal-state"
INTERNAL: Final = "amqp:internal-error"
INVALID_FIELD: Final = "amqp:invalid-field"
NOT_ALLOWED: Final = "amqp:not-allowed"
NOT_FOUND: Final = "amqp:not-found"
NOT_IMPLEMENTED: Final = "amqp:not-implemented"
PRECONDITION_FAILED: Final = "amqp:precondition-failed"
RESOURCE_DELETED: Final = "amqp:resource-deleted"
RESOURCE_LIMIT: Final = "amqp:resource-limit-exceeded"
RESOURCE_LOCKED: Final = "amqp:resource-locked"
TOO_LARGE: Final = "amqp:link:message-size-exceeded"
TRANSFER_LIMIT: Final = "amqp:link:transfer-limit-exceeded"
UNATTACHED: Final = "amqp:session:unattached-handle"
UNAUTHORIZED: Final = "amqp:unauthorized-access"
WINDOW: Final = "amqp:session:window-violation"

_CONDITIONS: Final = {
    311: TOO_LARGE,
    403: UNAUTHORIZED,
    404: NOT_FOUND,
    405: RESOURCE_LOCKED,
    406: PRECONDITION_FAILED,
    506: RESOURCE_LIMIT,
    530: NOT_ALLOWED,
    540: NOT_IMPLEMENTED,
}


class Failure(ProtocolError):
    """Ends a link, a session or the connection, as `scope` says."""

    def __init__(
        self,
        condition: str,
        description: str,
        *,
        scope: Scope = "link",
        info: Mapping[str, object] | None = None,
    ) -> None:
        super().__init__(condition, description)
        self.condition = condition
        self.description = description
        self.scope = scope
        self.info = info or {}

    def __str__(self) -> str:
        return f"{self.condition}: {self.description}"

    def ending(self, scope: Scope) -> Failure:
        """Return the same error with another scope."""
        return Failure(self.condition, self.description, scope=scope, info=self.info)


def failure_of(error: ProtocolError) -> Failure:
    """Return what a client hears of an error of the broker's."""
    if isinstance(error, Failure):
        return error
    if not isinstance(error, AmqpError):
        return Failure(INTERNAL, "")
    text = error.reply_text.partition(" - ")[2]  # without the name of the reply code
    if error.reply_code == 320:
        return Failure(INTERNAL, f'Connection forced: "{text}"', scope="connection")
    return Failure(_CONDITIONS.get(error.reply_code, INTERNAL), text)
