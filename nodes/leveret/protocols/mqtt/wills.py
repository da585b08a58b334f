"""The last wills of clients: published by whoever is left to do it.

A node tells the others of the wills of its clients, in memory.  When it is lost for as long as
`node.lost_after_s`, the lowest of the others that has a majority behind it publishes them, but for
those of clients that have come again meanwhile.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import trio

from leveret.actors import tell
from leveret.amqp.delivery import Record, encode_record, encode_route
from leveret.broker.announcements.announcer import Announcement
from leveret.broker.queues.replicated.message_life import has_life
from leveret.catalog.catalog import CatalogTimeout
from leveret.catalog.commands import DeleteQueue
from leveret.transport import NodeId, Peers

from .fields import Property, Reader, properties
from .messages import KEPT, header_of
from .naming import EXCHANGE, retained_queue
from .packets import Will
from .topics import key_of_topic

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from leveret.broker.directory import Directory

log = logging.getLogger(__name__)

CHANNEL: Final = "mqtt wills"
"""The links' channel on which nodes tell each other of them."""
MAJORITY_WITHIN_S: Final = 30.0

_ANY: Final = frozenset(Property)

Client = tuple[str, str]
"""Virtual host and client identifier."""


class Wills:
    """Those of the whole cluster, as one node knows them."""

    def __init__(
        self,
        directory: Directory,
        links: Peers,
        *,
        lost_after_s: float,
        start: Callable[[Callable[[], Awaitable[None]]], None],
    ) -> None:
        """start: runs a task for as long as the node lives."""
        self._directory = directory
        self._links = links
        self._lost_after_s = lost_after_s
        self._start = start
        self._own: dict[Client, Will] = {}
        self._others: dict[int, tuple[int, dict[Client, Will]]] = {}
        """By node, with the number of its start."""
        self._due: list[dict[Client, Will]] = []
        """Those of nodes that have started again since."""
        links.on_message(CHANNEL, self._peer_says)
        links.on_up(self._link_up)
        links.on_down(self._link_down)

    def keep(self, client: Client, will: Will) -> None:
        """Remember the will of a client of this node."""
        self._own[client] = will
        self._tell_all(("keep", *client, *_to_wire(will)))

    def forget(self, client: Client) -> None:
        """Publish nothing for a client: it left in order."""
        if self._own.pop(client, None) is not None:
            self._tell_all(("forget", *client))

    def taken_over(self, client: Client) -> None:
        """Publish nothing for a client that is there again before its will's delay is over."""
        will = self._own.get(client)
        if will is not None and will.properties.get(Property.WILL_DELAY):
            self.forget(client)

    def came(self, client: Client) -> None:
        """Note that a client is there again, on whatever node: what waits is not published."""
        self.forget(client)
        for wills in [*self._due, *(wills for _, wills in self._others.values())]:
            wills.pop(client, None)

    def lost(self, client: Client, will: Will | None, *, expiry_s: int) -> None:
        """Publish the will of a client of this node, at the latest when its session ends.

        will: what its connection had: the client may have come again, and have another one.
        """
        if will is None or self._own.get(client) is not will:
            return
        delay = will.properties.get(Property.WILL_DELAY, 0)
        assert isinstance(delay, int)
        delay_s = min(delay, expiry_s)
        if not delay_s:
            self.forget(client)
            self.publish(client[0], will)
            return

        async def wait() -> None:
            await trio.sleep(delay_s)
            if self._own.get(client) is will:
                self.forget(client)
                self.publish(client[0], will)

        self._later(wait)

    def publish(self, vhost: str, will: Will) -> None:
        """Publish a will, and keep it for later subscribers if it says so."""
        key = key_of_topic(will.topic)
        found = dict(will.properties)
        found.pop(Property.WILL_DELAY, None)
        route, now_ms = encode_route(EXCHANGE, key), self._directory.now_ms()
        size = len(will.payload)
        header = header_of(size, will.qos, int(will.retain), found, now_ms=now_ms)
        self._send(vhost, EXCHANGE, key, encode_record(route, header, will.payload))
        if will.retain and not will.payload:
            kept = self._directory.catalog.model.queue(vhost, retained_queue(key))
            if kept is not None:
                command = DeleteQueue(vhost, kept.name, kept.uid)
                self._directory.catalog.submit(command, lambda _: None)
        elif will.retain:
            header = header_of(size, will.qos, KEPT, found, now_ms=now_ms)
            record = encode_record(route, header, will.payload)
            self._send(vhost, "", retained_queue(key), record)

    def _send(self, vhost: str, exchange: str, key: str, record: bytes) -> None:
        actor = self._directory.exchange(vhost, exchange)
        if actor is None:
            return  # its virtual host is deleted
        run = Announcement(actor, exchange, key, _nothing)
        run.records.append(record)
        run.size_bytes = len(record)
        run.has_lives = has_life(Record(record).header)
        tell(actor, run)

    def _later(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run a task; a bug in it costs a will, not the node."""

        async def run() -> None:
            try:
                await work()
            except Exception:
                log.exception(
                    "could not publish a client's will message because of an error in "
                    "Leveret; please report the stack trace"
                )

        self._start(run)

    # Between nodes

    def _tell_all(self, message: tuple[object, ...]) -> None:
        for node in self._links.up:
            self._links.send(NodeId(node), CHANNEL, message)

    def _link_up(self, node: NodeId) -> None:
        self._links.send(node, CHANNEL, ("begin", self._directory.boot))
        for client, will in self._own.items():
            self._links.send(node, CHANNEL, ("keep", *client, *_to_wire(will)))

    def _link_down(self, node: NodeId) -> None:
        known = self._others.get(node)

        async def wait() -> None:
            await trio.sleep(self._lost_after_s)
            if node not in self._links.up and known is self._others.get(node):
                _, wills = self._others.pop(node)
                await self._publish_for(node, wills)

        if known is not None:
            self._later(wait)

    async def _publish_for(self, node: NodeId, wills: dict[Client, Will]) -> None:
        """Publish the wills of the clients of a lost node, if that is this node's to do."""
        others = [other for other in self._links.up if other in self._others and other != node]
        if min([self._directory.node, *others]) != self._directory.node:
            return
        try:
            await self._directory.catalog.barrier(MAJORITY_WITHIN_S)
        except CatalogTimeout:
            return  # it is this node that is cut off
        log.info(
            "a node has failed; publishing the Will Messages of its MQTT clients",
            extra={"node": node},
        )
        for (vhost, _), will in wills.items():
            self.publish(vhost, will)

    def _peer_says(self, node: NodeId, payload: object) -> None:
        boot, wills = self._others.get(node, (0, {}))
        match payload:
            case ("begin", int(now)):
                self._others[node] = (now, {})
                if wills and now != boot:
                    self._began_anew(node, wills)
            case ("forget", str(vhost), str(client_id)):
                wills.pop((vhost, client_id), None)
            case ("keep", str(vhost), str(client_id), str(topic), bytes(payload), int(qos), *rest):
                retain, octets = rest
                assert isinstance(octets, bytes)
                found = Reader(octets, 0, len(octets)).properties(_ANY)
                wills[vhost, client_id] = Will(topic, payload, qos, bool(retain), found)
            case _:
                pass

    def _began_anew(self, node: NodeId, wills: dict[Client, Will]) -> None:
        """Publish what a node left that was killed, and is back before it was missed."""
        self._due.append(wills)

        async def wait() -> None:
            await trio.sleep(self._lost_after_s)  # for its clients to come again
            self._due.remove(wills)
            await self._publish_for(node, wills)

        self._later(wait)


def _to_wire(will: Will) -> tuple[object, ...]:
    return will.topic, will.payload, will.qos, will.retain, properties(will.properties)


def _nothing() -> None:
    pass
