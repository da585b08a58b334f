"""Keeps wills in memory before format 9, and moves them to the catalog after the upgrade."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from leveret.actors.pacing import PacedQueue
from leveret.protocols.mqtt.wills import TAKEOVER_WAIT_S, LocalWill, WillRegistry, put_command

from .will_copies import WillCopies
from .will_publisher import UnstoredWillPublisher

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.broker.channels.publish_handler import PublishHandler
    from leveret.broker.clients.services import BrokerServices
    from leveret.catalog.wills import ClientKey
    from leveret.protocols.mqtt.packets import Will
    from leveret.protocols.mqtt.retained import RetainedStore
    from leveret.protocols.mqtt.will_publisher import WillMessage, WillPublisher
    from leveret.transport import Peers


class MigratingWillRegistry(WillRegistry):
    """Handles the wills that were never submitted to the catalog, and passes the others on."""

    def __init__(
        self,
        services: BrokerServices,
        links: Peers,
        publisher: WillPublisher,
        retained: RetainedStore,
        *,
        exchange: str,
        keeps_dots: bool,
        lost_after_s: float,
        is_upgraded: Callable[[], bool],
    ) -> None:
        """is_upgraded: whether the catalog can store wills now."""
        super().__init__(services, links, publisher, exchange=exchange, keeps_dots=keeps_dots)
        self._is_upgraded = is_upgraded
        self._unstored = UnstoredWillPublisher(services, retained, publisher)
        self._copies = WillCopies(services, links, self._unstored, self._make_message, lost_after_s)
        to_migrate = PacedQueue(self._migrate)
        self._catalog.on_upgrade(lambda: to_migrate.extend(self._local))

    def _wills_in_memory(self, client: ClientKey) -> list[LocalWill]:
        wills = self._local_wills(client)
        return [local for local in wills if local.is_armed and not local.is_submitted]

    # A connection begins

    async def register(
        self, local: LocalWill, will: Will | None, *, expiry_s: int, is_clean: bool
    ) -> None:
        """First give the client's previous node time to publish a will from its memory."""
        await self._copies.wait_for_other_nodes(local.client, TAKEOVER_WAIT_S)
        await super().register(local, will, expiry_s=expiry_s, is_clean=is_clean)

    async def _store(self, local: LocalWill, *, is_clean: bool) -> None:
        for previous in self._wills_in_memory(local.client):
            self._end(previous, publishes=True)
        if self._is_upgraded():
            await super()._store(local, is_clean=is_clean)
        elif local.message is not None:
            self._copies.add(local.client, local.message)

    def nodes_with_will(self, client: ClientKey) -> list[int]:
        """Return the nodes that have sent a copy, unless the catalog names one."""
        return super().nodes_with_will(client) or self._copies.nodes_with_will(client)

    def on_connected(self, client: ClientKey) -> None:
        """Also discard the client's waiting wills in memory."""
        super().on_connected(client)
        self._copies.on_connected(client)
        for local in self._wills_in_memory(client):
            if local.delay_s:
                self._end(local, publishes=False)

    # A connection ends

    def on_closed(self, local: LocalWill, sent: PublishHandler | None, *, expiry_s: int) -> None:
        """Don't let a will in memory wait for the connection's last messages."""
        super().on_closed(local, sent if local.is_submitted else None, expiry_s=expiry_s)

    def _end(self, local: LocalWill, *, publishes: bool) -> None:
        if local.is_submitted or local.message is None:
            super()._end(local, publishes=publishes)
        elif self._forget(local):
            discard_copies = partial(self._copies.discard, local.client, local.message)
            if publishes:
                self._unstored.publish(local.client[0], local.message, discard_copies)
            else:
                discard_copies()

    def _is_publishing(self) -> bool:
        return super()._is_publishing() or any(
            client not in self._local for client in self._copies.local_wills
        )

    # The upgrade

    def _migrate(self, client: ClientKey) -> None:
        if not self._is_upgraded():
            return
        for local in self._wills_in_memory(client):
            if local.message is not None:
                local.is_submitted = True
                on_done = partial(self._on_migrated, local, local.message)
                self._catalog.submit(put_command(local, None), on_done)

    def _on_migrated(self, local: LocalWill, message: WillMessage, _: object) -> None:
        self._copies.discard(local.client, message)
        local.is_registered = True
        self._check(local.client)
