"""What is between two commits of a channel.

RabbitMQ breaks the connection for whatever comes on a channel before it has answered a commit: what
is asked or settled meanwhile waits here.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from leveret.client.errors import Misuse, TransactionLost

if TYPE_CHECKING:
    from collections.abc import Callable

    from .asked import Call


class Transaction:
    """The present transaction of a channel; without `is_used` the channel has none."""

    def __init__(self, *, is_used: bool) -> None:
        self.is_used = is_used
        self.has_begun = False
        """Something was published or acknowledged since the last commit."""
        self.is_lost = False
        """The broker has rolled it back, and the program does not know."""
        self.committing: Call | None = None
        """The commit or rollback that is under way."""
        self.calls: list[Call] = []
        self.settlements: list[Callable[[], None]] = []
        """Both wait for the answer to the commit."""

    def take_loss(self) -> bool:
        """Whether the broker has rolled it back: told once."""
        was_lost, self.is_lost = self.is_lost, False
        return was_lost

    def check(self) -> None:
        """Raises TransactionLost, once, if the broker has rolled it back."""
        if self.take_loss():
            raise TransactionLost(
                "the connection broke during the transaction, so the broker rolled it back: "
                "repeat the whole transaction"
            )

    def check_end(self) -> None:
        """Raises Misuse if the channel has no transactions, TransactionLost as `check`."""
        if not self.is_used:
            raise Misuse(
                "this channel is not transactional: create it with "
                "connection.channel(transactional=True)"
            )
        self.check()

    def lose(self) -> None:
        """The transport has gone: the broker rolls back."""
        if self.has_begun:
            self.has_begun = False
            self.is_lost = True

    def take_calls(self) -> list[Call]:
        """Forget the commit and what waits for it; the calls among that."""
        self.committing = None
        self.settlements.clear()
        calls, self.calls = self.calls, []
        return calls
