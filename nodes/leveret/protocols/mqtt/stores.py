"""Chooses how a node stores wills and retained messages.

The format can rise at any time, and old data outlasts it. So each store also knows the old way.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from leveret.transport import Format, Peers

from .legacy.retained import MigratingRetainedStore
from .legacy.wills import MigratingWillRegistry

if TYPE_CHECKING:
    import trio

    from leveret.broker.clients.services import BrokerServices

    from .retained import RetainedStore
    from .will_publisher import WillPublisher
    from .wills import WillRegistry


def make_retained_store(
    services: BrokerServices, links: Peers, nursery: trio.Nursery
) -> RetainedStore:
    """Return the node's access to retained messages."""
    is_upgraded = partial(services.supports_format, Format.RETAINED_STREAM)
    return MigratingRetainedStore(services, links, nursery, is_upgraded=is_upgraded)


def make_will_registry(
    services: BrokerServices,
    links: Peers,
    publisher: WillPublisher,
    retained: RetainedStore,
    *,
    exchange: str,
    keeps_dots: bool,
    lost_after_s: float,
) -> WillRegistry:
    """Return the registry for the wills of the node's clients."""
    return MigratingWillRegistry(
        services,
        links,
        publisher,
        retained,
        exchange=exchange,
        keeps_dots=keeps_dots,
        lost_after_s=lost_after_s,
        is_upgraded=partial(services.supports_format, Format.STORED_WILLS),
    )
