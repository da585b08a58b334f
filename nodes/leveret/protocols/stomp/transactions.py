"""What the transactions of a client hold until it says COMMIT or ABORT."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from leveret.broker.publishing.run import MESSAGE_BYTES

from .frames import StompError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.broker.channels.transaction import End
    from leveret.broker.clients.flow import Flow

    from .frames import Frame
    from .subscriptions import Subscription


class Send(NamedTuple):
    """The message of a SEND frame, in the form that `Channel.publish` takes."""

    route: bytes
    header: bytes
    body: bytes


class Settlement(NamedTuple):
    """What ACK and NACK do."""

    subscription: Subscription
    delivery_tag: int
    end: End


Step: TypeAlias = Send | Settlement
"""What a frame does."""


class _Held(NamedTuple):
    step: Step
    receipt: str | None
    """What is said when it is done, if not before."""
    cost_bytes: int


class Transactions:
    """Those of one connection, by name."""

    def __init__(self, flow: Flow) -> None:
        self._flow = flow
        self._held: dict[str, list[_Held]] = {}

    def take(self, frame: Frame) -> Sequence[tuple[Step, str | None]]:
        """Return what is to be done at BEGIN, COMMIT or ABORT, each step with its receipt.

        Raises:
            StompError: there is no such transaction, or there is one already.
            AmqpError: 406, the connection holds too much.
        """
        name = frame.headers.get("transaction")
        if name is None:
            detail = f"\"{frame.command}\" must include a 'transaction' header\n"
            raise StompError("Missing transaction", detail)
        if frame.command == "BEGIN":
            if name in self._held:
                raise StompError("Bad transaction", f'Transaction "{name}" has begun already\n')
            self._flow.check_held()
            self._flow.held(MESSAGE_BYTES + len(name))
            self._held[name] = []
            return ()
        steps = self._steps(name)
        del self._held[name]
        cost_bytes = sum(held.cost_bytes for held in steps)
        self._flow.unheld(cost_bytes + MESSAGE_BYTES + len(name))
        return [(held.step, held.receipt) for held in steps] if frame.command == "COMMIT" else ()

    def hold(self, step: Step, frame: Frame, cost_bytes: int) -> None:
        """Keep what a frame does for the commit of its transaction.

        Raises:
            StompError: there is no such transaction.
            AmqpError: 406, the connection holds too much.
        """
        steps = self._steps(frame.headers["transaction"])
        self._flow.check_held()
        self._flow.held(cost_bytes)
        receipt = None if isinstance(step, Settlement) else frame.headers.get("receipt")
        steps.append(_Held(step, receipt, cost_bytes))

    def _steps(self, name: str) -> list[_Held]:
        try:
            return self._held[name]
        except KeyError:
            detail = f'Invalid transaction identifier: "{name}"\n'
            raise StompError("Bad transaction", detail) from None
