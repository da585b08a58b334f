"""Who is on the other side of a connection."""

from __future__ import annotations

from collections.abc import Mapping

from leveret.amqp.fields import Long, Value


class Session:
    """A client, as its log-in found out."""

    def __init__(
        self,
        *,
        number: int,
        name: str,
        user: str,
        vhost: str,
        heartbeat_s: int,
        can_cancel: bool = False,
        can_block: bool = False,
        client_name: str = "",
        client_properties: Mapping[str, object] | None = None,
        mechanism: str = "",
        channel_max: int = 0,
        frame_max: int = 0,
        protocol: str,
    ) -> None:
        self.number = number
        """Unique on this node until it restarts."""
        self.name = name
        """`client host:port -> server host:port`, and the name that the client gave itself."""
        self.user = user
        self.vhost = vhost
        self.client_name = client_name
        """The name that the client gave itself alone; empty if it gave none."""
        self.place = name.removesuffix(f" ({client_name})")
        """`client host:port -> server host:port` alone."""
        self.heartbeat_s = heartbeat_s
        self.client_properties = client_properties or {}
        self.protocol = protocol
        """What it speaks, as lists call it."""
        self.mechanism = mechanism
        """By which it logged in."""
        self.channel_max = channel_max
        self.frame_max = frame_max
        self.since_ms = 0
        """When it was let in, in milliseconds since 1970."""
        self.sent_bytes = 0
        self.can_cancel = can_cancel
        """The client wants to be told when the broker cancels one of its consumers."""
        self.can_block = can_block
        """The client wants to be told when an alarm blocks its publishes."""

    def facts_of(self, channel: int) -> dict[str, Value]:
        """Return what events tell of a channel."""
        name = f"{self.place} ({channel})"
        return {
            "name": name,
            "pid": name,
            "number": Long(channel),
            "connection": self.place,
            "user": self.user,
            "vhost": self.vhost,
        }
