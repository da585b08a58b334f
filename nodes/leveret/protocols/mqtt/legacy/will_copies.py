"""Lets wills outlive their node before format 9, while the catalog can't store them.

Each node sends its clients' wills to the others, which keep them in memory. When a node has been
unreachable for `node.lost_after_s`, the lowest-numbered remaining node publishes them, if it had a
majority all that time. Clients that have reconnected by then are skipped.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import trio

from leveret.catalog.catalog import CatalogTimeout
from leveret.transport import Format, NodeId, Peers
from leveret.transport.timing import TICK_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.broker.clients.services import BrokerServices
    from leveret.catalog.wills import ClientKey
    from leveret.protocols.mqtt.will_publisher import WillMessage

    from .will_publisher import UnstoredWillPublisher

log = logging.getLogger("leveret.protocols.mqtt.will_copies")  # as in earlier releases

CHANNEL: Final = "mqtt wills"
"""The channel on the links between nodes that is used to exchange Will Messages."""
MAJORITY_TIMEOUT_S: Final = 30.0
POLL_INTERVAL_S: Final = 0.005


class WillCopies:
    """One node's view of the wills of all MQTT clients in the cluster."""

    def __init__(
        self,
        services: BrokerServices,
        links: Peers,
        publisher: UnstoredWillPublisher,
        make_message: Callable[[str, bytes, int, bool, bytes], WillMessage],
        lost_after_s: float,
    ) -> None:
        """make_message: adds this node's settings to the fields that another node sends."""
        self._services = services
        self._links = links
        self._publisher = publisher
        self._make_message = make_message
        self._lost_after_s = lost_after_s
        self.local_wills: dict[ClientKey, WillMessage] = {}
        self._remote_wills: dict[int, tuple[int, dict[ClientKey, WillMessage]]] = {}
        """For each other node, its boot number (which changes when it restarts) and its clients'
        wills."""
        self._orphaned_wills: list[dict[ClientKey, WillMessage]] = []
        """The wills from before a node's restart that are waiting to be published."""
        self._unended: dict[NodeId, set[ClientKey]] = {}
        """The wills that each linked node may still publish, even if their clients are back."""
        links.on_message(CHANNEL, self._on_peer_message)
        links.on_up(self._on_link_up)
        links.on_down(self._on_link_down)

    def add(self, client: ClientKey, will: WillMessage) -> None:
        """Register the will of a local client, and send it to the other nodes."""
        self.local_wills[client] = will
        self._broadcast(("keep", *client, *_encode_will(will)))

    def discard(self, client: ClientKey, will: WillMessage) -> None:
        """Tell the other nodes that a local client's will has ended."""
        if self.local_wills.get(client) is will:
            del self.local_wills[client]
            self._broadcast(("forget", *client))

    def nodes_with_will(self, client: ClientKey) -> list[int]:
        """Return the other nodes that must learn of the end of a client's session."""
        if not self._services.supports_format(Format.MQTT_SESSION_END):
            return []
        return [node for node, (_, wills) in self._remote_wills.items() if client in wills]

    def on_connected(self, client: ClientKey) -> None:
        """Discard any pending will of a client that has connected to any node."""
        for wills in [*self._orphaned_wills, *(wills for _, wills in self._remote_wills.values())]:
            wills.pop(client, None)

    async def wait_for_other_nodes(self, client: ClientKey, within_s: float) -> None:
        """Give the client's previous node time to publish its will."""
        deadline_s = trio.current_time() + within_s
        while trio.current_time() < deadline_s and any(  # noqa: ASYNC110 - only in an upgrade
            client in clients and self._links.verdicts.should_wait_for(node, even_if_slow=True)
            for node, clients in self._unended.items()
        ):
            await trio.sleep(POLL_INTERVAL_S)

    def _broadcast(self, message: tuple[object, ...]) -> None:
        for node in self._links.up_nodes:
            self._links.send(NodeId(node), CHANNEL, message)

    def _on_link_up(self, node: NodeId) -> None:
        self._links.send(node, CHANNEL, ("begin", self._services.boot))
        for client, will in self.local_wills.items():
            self._links.send(node, CHANNEL, ("keep", *client, *_encode_will(will)))

    def _on_link_down(self, node: NodeId) -> None:
        self._unended.pop(node, None)
        remote_entry = self._remote_wills.get(node)

        async def publish_after_delay() -> None:
            while not self._links.verdicts.is_lost(node, after_s=self._lost_after_s):
                await trio.sleep(TICK_S)
                if node in self._links.up_nodes or remote_entry is not self._remote_wills.get(node):
                    return
            _, wills = self._remote_wills.pop(node)
            await self._publish_for_lost_node(node, wills)

        if remote_entry is not None:
            self._publisher.start_background(publish_after_delay)

    async def _publish_for_lost_node(
        self, node: NodeId, wills: dict[ClientKey, WillMessage]
    ) -> None:
        """Publish the wills of a lost node's clients, if this node is responsible for that."""
        others = [
            other for other in self._links.up_nodes if other in self._remote_wills and other != node
        ]
        if not wills or min([self._services.node, *others]) != self._services.node:
            return
        try:
            await self._services.catalog.barrier(MAJORITY_TIMEOUT_S)
        except CatalogTimeout:
            return  # This node can't reach a majority, so it is the one that is cut off.
        log.info(
            "a node has failed; publishing the Will Messages of its MQTT clients",
            extra={"node": node},
        )
        for client, will in wills.items():
            if client not in self._services.catalog.model.wills.by_client:
                self._publisher.publish(client[0], will)

    def _on_peer_message(self, node: NodeId, payload: object) -> None:
        boot, wills = self._remote_wills.get(node, (0, {}))
        unended = self._unended.setdefault(node, set())
        match payload:
            case ("begin", int(new_boot)):
                self._remote_wills[node] = (new_boot, {})
                if wills and new_boot != boot:
                    self._on_node_restarted(node, wills)
            case ("forget", str(vhost), str(client_id)):
                wills.pop((vhost, client_id), None)
                unended.discard((vhost, client_id))
            case ("keep", str(vhost), str(client_id), str(topic), bytes(payload), int(qos), *rest):
                retain, encoded = rest
                assert isinstance(encoded, bytes)
                fields = topic, payload, qos, bool(retain), encoded
                wills[vhost, client_id] = self._make_message(*fields)
                unended.add((vhost, client_id))
            case _:
                pass

    def _on_node_restarted(self, node: NodeId, wills: dict[ClientKey, WillMessage]) -> None:
        """Schedule publishing the wills of a node that restarted before it was declared lost."""
        self._orphaned_wills.append(wills)

        async def publish_after_delay() -> None:
            await trio.sleep(self._lost_after_s)  # give its clients time to reconnect
            self._orphaned_wills.remove(wills)
            await self._publish_for_lost_node(node, wills)

        self._publisher.start_background(publish_after_delay)


def _encode_will(will: WillMessage) -> tuple[object, ...]:
    return will.topic, will.payload, will.qos, will.retain, will.properties
