"""MQTT as a listener's dialect."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from leveret.broker.connections.dialect import Dialect

from .clients import Clients
from .codec import CONNECT_BYTES_MAX
from .connection import MqttConnection
from .login import Codec, Login
from .retained import RetainedTopics
from .wills import Wills

if TYPE_CHECKING:
    import trio

    from leveret.broker.directory import Directory
    from leveret.transport import Peers


def mqtt(
    directory: Directory,
    links: Peers,
    *,
    session_expiry_max_s: int,
    lost_after_s: float,
    nursery: trio.Nursery,
) -> Dialect:
    """Return what a node's listeners for MQTT speak; once a node.

    lost_after_s: how long another node may be away before it is given up.
    nursery: for what goes on between connections.
    """
    wills = Wills(directory, links, lost_after_s=lost_after_s, start=nursery.start_soon)
    return Dialect(
        "{'MQTT',\"5.0\"}",
        Codec,
        Login,
        partial(
            MqttConnection,
            clients=Clients(links, wills),
            wills=wills,
            retained=RetainedTopics(directory),
            expiry_max_s=session_expiry_max_s,
        ),
        login_bytes_max=CONNECT_BYTES_MAX,
    )
