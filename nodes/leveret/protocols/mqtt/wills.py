"""Publishes the Will Messages of MQTT clients, even if their node fails.

Each node sends its clients' wills to the others, which keep them in memory. When a node has been
unreachable for `node.lost_after_s`, the lowest-numbered remaining node publishes them, if it had a
majority all that time. Clients that have reconnected by then are skipped.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import trio

from leveret.actors import tell
from leveret.amqp.delivery import Record, encode_record, encode_route
from leveret.broker.announcements.system_publisher import SystemMessage
from leveret.broker.queues.replicated.message_attributes import may_have_attributes
from leveret.catalog.catalog import CatalogTimeout, ChangeRefused
from leveret.catalog.model import RETAINED_STREAM
from leveret.transport import Format, NodeId, Peers

from .fields import FieldReader, Property, encode_properties
from .messages import encode_content_header, encode_retained_copy
from .packets import Will
from .reasons import MqttError
from .retained import RetainedStore
from .retained_index import encode_stream_record
from .topics import topic_to_routing_key

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from leveret.broker.clients.services import BrokerServices

log = logging.getLogger(__name__)

CHANNEL: Final = "mqtt wills"
"""The channel on the links between nodes that is used to exchange Will Messages."""
MAJORITY_TIMEOUT_S: Final = 30.0

_ALL_PROPERTIES: Final = frozenset(Property)

ClientKey = tuple[str, str]
"""Virtual host and client identifier."""


class WillRegistry:
    """One node's view of the wills of all MQTT clients in the cluster."""

    def __init__(
        self,
        services: BrokerServices,
        links: Peers,
        retained: RetainedStore,
        *,
        exchange: str,
        keeps_dots: bool,
        lost_after_s: float,
        start: Callable[[Callable[[], Awaitable[None]]], None],
    ) -> None:
        """start: runs a task for the lifetime of the node."""
        self._services = services
        self._links = links
        self._retained = retained
        self._keeps_dots = keeps_dots
        self._exchange = exchange
        self._lost_after_s = lost_after_s
        self._start_task = start
        self._local_wills: dict[ClientKey, Will] = {}
        self._remote_wills: dict[int, tuple[int, dict[ClientKey, Will]]] = {}
        """For each other node, its boot number (which changes when it restarts) and its clients'
        wills."""
        self._orphaned_wills: list[dict[ClientKey, Will]] = []
        """The wills from before a node's restart that are waiting to be published."""
        links.on_message(CHANNEL, self._on_peer_message)
        links.on_up(self._on_link_up)
        links.on_down(self._on_link_down)

    def add(self, client: ClientKey, will: Will) -> None:
        """Register the will of a local client, and send it to the other nodes."""
        self._local_wills[client] = will
        self._broadcast(("keep", *client, *_encode_will(will)))

    def discard(self, client: ClientKey) -> None:
        """Discard a local client's will without publishing it."""
        if self._local_wills.pop(client, None) is not None:
            self._broadcast(("forget", *client))

    def nodes_with_will(self, client: ClientKey) -> list[int]:
        """Return the other nodes that must learn of the end of a client's session."""
        if not self._services.supports_format(Format.MQTT_SESSION_END):
            return []
        return [node for node, (_, wills) in self._remote_wills.items() if client in wills]

    def on_session_ended(self, client: ClientKey) -> None:
        """Publish a local client's delayed will without further delay."""
        will = self._local_wills.get(client)
        if will is not None and will.properties.get(Property.WILL_DELAY):
            self.discard(client)
            self.publish(client[0], will)

    def on_taken_over(self, client: ClientKey) -> None:
        """Discard a delayed will, because its client has reconnected within the delay."""
        will = self._local_wills.get(client)
        if will is not None and will.properties.get(Property.WILL_DELAY):
            self.discard(client)

    def on_connected(self, client: ClientKey) -> None:
        """Discard any pending will of a client that has connected to any node."""
        self.discard(client)
        for wills in [*self._orphaned_wills, *(wills for _, wills in self._remote_wills.values())]:
            wills.pop(client, None)

    def on_connection_lost(self, client: ClientKey, will: Will | None, *, expiry_s: int) -> None:
        """Publish a local client's will after its delay, or at session expiry if earlier.

        will: the will of the lost connection. The client may have reconnected with a new one.
        """
        if will is None or self._local_wills.get(client) is not will:
            return
        delay = will.properties.get(Property.WILL_DELAY, 0)
        assert isinstance(delay, int)
        delay_s = min(delay, expiry_s)
        if not delay_s:
            self.discard(client)
            self.publish(client[0], will)
            return

        async def publish_after_delay() -> None:
            await trio.sleep(delay_s)
            if self._local_wills.get(client) is will:
                self.discard(client)
                self.publish(client[0], will)

        self._start_background(publish_after_delay)

    def publish(self, vhost: str, will: Will) -> None:
        """Publish a will, and update the retained message if its retain flag is set."""
        key = topic_to_routing_key(will.topic, keeps_dots=self._keeps_dots)
        props = dict(will.properties)
        props.pop(Property.WILL_DELAY, None)
        route, now_ms = encode_route(self._exchange, key), self._services.latest_ms()
        size = len(will.payload)
        if will.retain:
            copy = encode_retained_copy(route, will.payload, will.qos, props, now_ms)
            if self._retained.is_ready(vhost, key):
                self._publish_record(vhost, "", RETAINED_STREAM, encode_stream_record(key, *copy))
            else:
                self._start_background(lambda: self._put_retained(vhost, key, *copy))
        header = encode_content_header(
            size, will.qos, int(will.retain), props, now_ms=now_ms, keeps_dots=self._keeps_dots
        )
        self._publish_record(vhost, self._exchange, key, encode_record(route, header, will.payload))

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

    def _publish_record(self, vhost: str, exchange: str, key: str, record: bytes) -> None:
        actor = self._services.directory.exchange(vhost, exchange)
        if actor is None:
            return  # The virtual host has been deleted.
        batch = SystemMessage(actor, exchange, key, _do_nothing)
        batch.records.append(record)
        batch.size_bytes = len(record)
        batch.has_attributes = may_have_attributes(Record(record).header)
        tell(actor, batch)

    def _start_background(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run a background task. A bug in it loses a will, but doesn't stop the node."""

        async def run() -> None:
            try:
                await work()
            except Exception:
                log.exception(
                    "could not publish a client's will message because of an error in "
                    "Leveret; please report the stack trace"
                )

        self._start_task(run)

    # Between nodes

    def _broadcast(self, message: tuple[object, ...]) -> None:
        for node in self._links.up_nodes:
            self._links.send(NodeId(node), CHANNEL, message)

    def _on_link_up(self, node: NodeId) -> None:
        self._links.send(node, CHANNEL, ("begin", self._services.boot))
        for client, will in self._local_wills.items():
            self._links.send(node, CHANNEL, ("keep", *client, *_encode_will(will)))

    def _on_link_down(self, node: NodeId) -> None:
        remote_entry = self._remote_wills.get(node)

        async def publish_after_delay() -> None:
            links, lapses = self._links, self._services.lapses
            while True:
                had_majority, lapse_count = links.has_responsive_majority, lapses.count()
                await trio.sleep(self._lost_after_s)
                if node in links.up_nodes or remote_entry is not self._remote_wills.get(node):
                    return
                # To a node that is frozen or cut off itself, all others look lost.
                if had_majority and links.has_responsive_majority and lapse_count == lapses.count():
                    break
            _, wills = self._remote_wills.pop(node)
            await self._publish_for_lost_node(node, wills)

        if remote_entry is not None:
            self._start_background(publish_after_delay)

    async def _publish_for_lost_node(self, node: NodeId, wills: dict[ClientKey, Will]) -> None:
        """Publish the wills of a lost node's clients, if this node is responsible for that."""
        others = [
            other for other in self._links.up_nodes if other in self._remote_wills and other != node
        ]
        if min([self._services.node, *others]) != self._services.node:
            return
        try:
            await self._services.catalog.barrier(MAJORITY_TIMEOUT_S)
        except CatalogTimeout:
            return  # This node can't reach a majority, so it is the one that is cut off.
        log.info(
            "a node has failed; publishing the Will Messages of its MQTT clients",
            extra={"node": node},
        )
        for (vhost, _), will in wills.items():
            self.publish(vhost, will)

    def _on_peer_message(self, node: NodeId, payload: object) -> None:
        boot, wills = self._remote_wills.get(node, (0, {}))
        match payload:
            case ("begin", int(new_boot)):
                self._remote_wills[node] = (new_boot, {})
                if wills and new_boot != boot:
                    self._on_node_restarted(node, wills)
            case ("forget", str(vhost), str(client_id)):
                wills.pop((vhost, client_id), None)
            case ("keep", str(vhost), str(client_id), str(topic), bytes(payload), int(qos), *rest):
                retain, encoded = rest
                assert isinstance(encoded, bytes)
                props = FieldReader(encoded, 0, len(encoded)).read_properties(_ALL_PROPERTIES)
                wills[vhost, client_id] = Will(topic, payload, qos, bool(retain), props)
            case _:
                pass

    def _on_node_restarted(self, node: NodeId, wills: dict[ClientKey, Will]) -> None:
        """Schedule publishing the wills of a node that restarted before it was declared lost."""
        self._orphaned_wills.append(wills)

        async def publish_after_delay() -> None:
            await trio.sleep(self._lost_after_s)  # give its clients time to reconnect
            self._orphaned_wills.remove(wills)
            await self._publish_for_lost_node(node, wills)

        self._start_background(publish_after_delay)


def _encode_will(will: Will) -> tuple[object, ...]:
    return will.topic, will.payload, will.qos, will.retain, encode_properties(will.properties)


def _do_nothing() -> None:
    pass
