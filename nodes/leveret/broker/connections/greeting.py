"""What the broker says of itself to a client that connects, and proposes."""

from __future__ import annotations

import platform
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from leveret.amqp.fields import Value

ADDRESSES_OCTETS_MAX: Final = 2_048
"""Of the cluster's addresses in connection.start, which must fit a frame of 4,096 octets.
What is beyond is left out: a client needs one that answers."""


class Greeting:
    """See the module."""

    def __init__(
        self,
        *,
        product: str,
        version: str,
        own_version: str,
        cluster_name: Callable[[], str],
        addresses: Callable[[], Iterable[str]],
        channel_max: int,
        frame_max: int,
        heartbeat_s: int,
        refused_login_delay_s: float,
        anonymous_user: str,
        mechanisms: Collection[str],
    ) -> None:
        """Say this.

        anonymous_user: see the setting `node.anonymous_user`.
        mechanisms: see the setting `amqp.login_mechanisms`.
        addresses: gives the URLs at which clients reach the cluster's nodes now.
        """
        self._addresses = addresses
        self._cluster_name = cluster_name
        self._properties: dict[str, Value] = {
            "copyright": "Copyright (c) the authors of Leveret",
            "information": "Licensed under the Apache License 2.0",
            "platform": f"Python {platform.python_version()}",
            "product": product,
            "version": version,
            # What it really is; libraries look at `product` and `version` alone.
            "broker": "Leveret",
            "broker_version": own_version,
        }
        self.channel_max = channel_max
        self.frame_max = frame_max
        self.heartbeat_s = heartbeat_s
        self.refused_login_delay_s = refused_login_delay_s
        self.anonymous_user = anonymous_user
        self.mechanisms = mechanisms

    @property
    def properties(self) -> dict[str, Value]:
        """What connection.start says, with the cluster's present name and nodes."""
        addresses: list[Value] = []
        left = ADDRESSES_OCTETS_MAX
        for address in self._addresses():
            left -= len(address.encode())
            if left >= 0:
                addresses.append(address)
        now: dict[str, Value] = {
            "cluster_name": self._cluster_name(),
            "cluster_addresses": addresses,
        }
        return {**self._properties, **now}
