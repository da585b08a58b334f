"""The server properties and limits that the broker announces to new clients."""

from __future__ import annotations

import platform
from typing import TYPE_CHECKING, Final

from leveret.broker.stream_keys import STREAM_KEYS_FORMAT

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from leveret.amqp.fields import Value

ADDRESSES_BYTES_MAX: Final = 2_048
"""The maximum total size of the cluster addresses that are announced in connection.start.

That method must fit into a 4,096-byte frame. Further addresses are omitted, since a client needs
only one that works."""


class ServerInfo:
    """The server properties, proposed limits and login settings for client handshakes."""

    def __init__(
        self,
        *,
        product: str,
        version: str,
        own_version: str,
        cluster_name: Callable[[], str],
        addresses: Callable[[], Iterable[str]],
        supports_format: Callable[[int], bool],
        channel_max: int,
        frame_max: int,
        heartbeat_s: int,
        refused_login_delay_s: float,
        anonymous_user: str,
        mechanisms: Collection[str],
        default_vhost: str = "/",
        mqtt_vhost: str = "/",
    ) -> None:
        """Store the values to announce.

        anonymous_user: the user for clients that give no credentials, or "" to refuse them.
        mechanisms: the allowed SASL mechanisms.
        default_vhost, mqtt_vhost: the virtual host for clients that name none.
        addresses: returns the current client URLs of the cluster's nodes.
        """
        self._addresses = addresses
        self._supports_format = supports_format
        self._cluster_name = cluster_name
        self._properties: dict[str, Value] = {
            "copyright": "Copyright (c) the authors of Leveret",
            "information": "Licensed under the Apache License 2.0",
            "platform": f"Python {platform.python_version()}",
            "product": product,
            "version": version,
            # Leveret's real name and version go into separate fields, because client libraries
            # check `product` and `version`.
            "broker": "Leveret",
            "broker_version": own_version,
        }
        self.channel_max = channel_max
        self.frame_max = frame_max
        self.heartbeat_s = heartbeat_s
        self.refused_login_delay_s = refused_login_delay_s
        self.anonymous_user = anonymous_user
        self.mechanisms = mechanisms
        self.default_vhost = default_vhost
        self.mqtt_vhost = mqtt_vhost

    @property
    def properties(self) -> dict[str, Value]:
        """The server properties for connection.start, with the current cluster name and nodes."""
        addresses: list[Value] = []
        left = ADDRESSES_BYTES_MAX
        for address in self._addresses():
            left -= len(address.encode())
            if left >= 0:
                addresses.append(address)
        now: dict[str, Value] = {
            "cluster_name": self._cluster_name(),
            "cluster_addresses": addresses,
            "stream_keys": self._supports_format(STREAM_KEYS_FORMAT),
        }
        return {**self._properties, **now}
