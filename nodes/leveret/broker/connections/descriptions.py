"""What a connection tells of itself to an operator."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

import msgspec

from leveret.actors import Request
from leveret.broker.channels.descriptions import ChannelDescription, ConsumerDescription, describe

if TYPE_CHECKING:
    from collections.abc import Iterable

    from leveret.broker.channels.state import ChannelState

ConnectionState = Literal["running", "blocked", "closing"]
"""blocked: it publishes, and an alarm has it wait."""


class LinkDescription(msgspec.Struct, frozen=True, kw_only=True):
    """A link of AMQP 1.0. Most names are those of RabbitMQ's HTTP API."""

    channel_number: int
    """Of its session."""
    handle: int
    link_name: str
    is_outgoing: bool
    """The client receives messages on it."""
    address: str | None
    """None if each message names its own target."""
    credit: int
    delivery_count: int
    unsettled: int
    filter: dict[str, str] = {}


class ConnectionDescription(msgspec.Struct, frozen=True):
    """A connection with its channels."""

    state: ConnectionState
    channels: list[ChannelDescription]
    links: list[LinkDescription]


class Describe(Request[ConnectionDescription]):
    """To a connection: tell what it has; answered between two batches, so not while it sends."""

    def __init__(self) -> None:
        super().__init__()
        self.links: list[LinkDescription] = []
        """A connection of AMQP 1.0 fills it before it answers."""

    def answer_for(
        self,
        channels: Iterable[ChannelState],
        *,
        is_open: bool,
        is_held: bool,
        more: Iterable[ConsumerDescription] = (),
    ) -> None:
        """Answer with what `channels` have.

        is_open: nobody has asked for the end. is_held: an alarm has the client wait.
        more: consumers that belong to no channel; they are listed with the first one.
        """
        state: ConnectionState = "closing" if not is_open else "blocked" if is_held else "running"
        described = [describe(channel) for channel in channels]
        if described:
            described[0].consumers.extend(more)
        self.reply(ConnectionDescription(state, described, self.links))
