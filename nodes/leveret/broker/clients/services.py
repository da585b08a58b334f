"""The node's services that connections and channels use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from leveret.actors.pacing import paced
from leveret.storage import SyncBarrier

from .counters import NodeCounters

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.actors import TimerWheel
    from leveret.broker.access import AccessControl
    from leveret.broker.directory import ActorDirectory
    from leveret.catalog import Catalog

CATALOG_ENTRIES_PER_THING: Final = 5
MESSAGES_PER_THING: Final = 20
"""So many of a leader's tracked messages have at most as many objects as a connection."""


class BrokerServices:
    """The catalog, actor directory, timers and other services that all connections share."""

    def __init__(
        self,
        *,
        catalog: Catalog,
        directory: ActorDirectory,
        access: AccessControl,
        timers: TimerWheel,
        random_bytes: Callable[[int], bytes],
        consumer_timeout_ms: int = 0,
        sync_barrier: SyncBarrier | None = None,
    ) -> None:
        """Bundle the services.

        consumer_timeout_ms: the default ack timeout. 0 means none.
        sync_barrier: holds output to clients until the disk is synced. If None, output is never
            held.
        """
        self.catalog = catalog
        self.directory = directory
        self.access = access
        self.timers = timers
        self.random_bytes = random_bytes
        self.consumer_timeout_ms = consumer_timeout_ms
        self.sync_barrier = SyncBarrier() if sync_barrier is None else sync_barrier
        self.counters = NodeCounters()

    async def count_things(self) -> int:
        """Count the connections, channels, consumers and queues, plus a share for small things."""
        counters, model = self.counters, self.catalog.model
        entries = len(model.queue_uids()) + len(model.bindings())
        messages = leaders = 0
        async for state in paced(list(self.directory.actor_states())):
            if state.leader is not None:
                leaders += 1
                messages += state.leader.tracked_count
        return (
            (counters.connections_opened - counters.connections_closed)
            + (counters.channels_opened - counters.channels_closed)
            + counters.consumers
            + len(self.directory.queue_actors)
            + leaders
            + entries // CATALOG_ENTRIES_PER_THING
            + messages // MESSAGES_PER_THING
        )
