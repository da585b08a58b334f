"""Publishes the wills that the catalog doesn't have. Without a number, each gets one attempt."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from leveret.actors import tell
from leveret.broker.announcements.system_publisher import SystemMessage
from leveret.catalog.catalog import ChangeRefused
from leveret.catalog.model import RETAINED_STREAM
from leveret.protocols.mqtt.reasons import MqttError
from leveret.protocols.mqtt.retained_index import encode_stream_record
from leveret.protocols.mqtt.will_publisher import WillMessage, WillPublisher, fill_batch

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.broker.clients.services import BrokerServices
    from leveret.protocols.mqtt.retained import RetainedStore

log = logging.getLogger("leveret.protocols.mqtt.will_publisher")  # as in earlier releases


class UnstoredWillPublisher:
    """Sends a will straight to its exchange, and to the retained messages."""

    def __init__(
        self, services: BrokerServices, retained: RetainedStore, publisher: WillPublisher
    ) -> None:
        self._services = services
        self._retained = retained
        self.start_background = publisher.start_background

    def publish(
        self, vhost: str, message: WillMessage, on_done: Callable[[], None] = lambda: None
    ) -> None:
        """Publish a will, and call back when its queues have it."""
        key = message.key
        now_ms = self._services.latest_ms()
        sends = [(message.exchange, key, message.encode(now_ms))]
        if message.retain:
            copy = message.encode_retained(now_ms)
            if self._retained.is_ready(vhost, key):
                sends.insert(0, ("", RETAINED_STREAM, encode_stream_record(key, *copy)))
            else:
                self.start_background(self._put_retained, vhost, key, *copy)

        def on_complete() -> None:
            sends.pop()
            if not sends:
                on_done()

        for exchange, routing_key, record in sends.copy():
            if actor := self._services.directory.exchange(vhost, exchange):
                batch = SystemMessage(actor, exchange, routing_key, on_complete)
                fill_batch(batch, record)
                tell(actor, batch)
            else:
                on_complete()

    async def _put_retained(self, vhost: str, key: str, record: bytes, deadline_ms: int) -> None:
        try:
            if await self._retained.put(vhost, key, record, deadline_ms):
                return
            reason = "a queue refused it"
        except (ChangeRefused, MqttError) as error:
            reason = str(error)
        log.warning(
            "could not retain a client's will message", extra={"vhost": vhost, "reason": reason}
        )
