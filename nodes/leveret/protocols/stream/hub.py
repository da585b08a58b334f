"""What the stream connections of one node share: where the nodes are, and which of them are alive.

Nodes send each other their advertised addresses on a channel that older nodes ignore.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

import trio

from leveret.broker.queues.replicated import stream_commands
from leveret.broker.stream_arguments import is_stream
from leveret.catalog.commands import Changed, Created, Deleted, Restored
from leveret.catalog.model import Permission, Policy, Queue
from leveret.transport import Address, NodeId

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from leveret.broker.directory import Directory
    from leveret.broker.queues.logs.shard import Shard
    from leveret.broker.queues.replicated.stream_state import Member
    from leveret.catalog.commands import Event
    from leveret.transport import Peers

CHANNEL: Final = "stream"
LOOK_S: Final = 1.0
LEADERLESS_LOOKS_MAX: Final = 5
"""After this many looks without a leader, clients are told to try another node."""


class Hub:
    """See the module."""

    def __init__(self, directory: Directory, links: Peers) -> None:
        self.directory = directory
        self._links = links
        self._addresses: dict[int, tuple[Address | None, Address | None]] = {}
        self._leaderless: Counter[int] = Counter()
        self._absent: set[tuple[int, str, Member]] = set()
        self.listeners: dict[Callable[[], None], None] = {}
        """Called when the existence, availability, permissions or policies of streams change."""
        links.on_message(CHANNEL, self._heard)
        links.on_up(self._introduce)
        links.on_down(self._forget)
        directory.catalog.on_change(self._catalog_changed)

    @property
    def is_upgraded(self) -> bool:
        """Whether all nodes of the cluster know the commands of the stream protocol."""
        return self.directory.catalog.model.format >= stream_commands.FORMAT

    def shard_of(self, queue: Queue) -> Shard:
        """Return the shard that stores a stream."""
        return self.directory.logs.shards[queue.shard]

    def is_available(self, queue: Queue) -> bool:
        """Return False if this node hasn't reached a stream's leader for several seconds."""
        return self._leaderless[queue.shard] < LEADERLESS_LOOKS_MAX or self.has_leader(queue)

    def has_leader(self, queue: Queue) -> bool:
        """Return whether this node can reach a stream's leader now."""
        return self.directory.logs.is_led(queue)

    # Addresses

    def advertise(self, *, plain: Address | None, secured: Address | None) -> None:
        """Announce this node's addresses. An empty host stands for the host that a client used."""
        if plain or secured:
            self._addresses[self.directory.node] = plain, secured
            for node in self._links.up:
                self._introduce(node)

    def address(self, node: int, *, is_tls: bool, host: str) -> Address | None:
        """Return where a client that connected to `host` reaches a node; None if it can't."""
        found = self._addresses.get(node, (None, None))[is_tls]
        return found and Address(found.host or host, found.port)

    def _introduce(self, node: NodeId) -> None:
        own = self._addresses.get(self.directory.node)
        if own is not None:
            self._links.send(node, CHANNEL, [tuple(one or ()) for one in own])

    def _heard(self, node: NodeId, payload: object) -> None:
        match payload:
            case (plain, secured):
                self._addresses[node] = _address(plain), _address(secured)

    def _forget(self, node: NodeId) -> None:
        self._addresses.pop(node, None)

    # Failures

    def _catalog_changed(self, event: Event) -> None:
        match event:
            case Deleted(Queue() as queue) if is_stream(queue):
                self._notify()
            case Changed(Permission()) | Deleted(Permission()) | Restored():
                self._notify()
            case Created(Policy()) | Changed(Policy()) | Deleted(Policy()):
                self._notify()

    def _notify(self) -> None:
        for listener in self.listeners:
            listener()

    async def run(self) -> None:
        """Look for shards without a leader, and for consumers on failed nodes, until cancelled."""
        while True:
            await trio.sleep(LOOK_S)
            if self.listeners or self._leaderless:
                self._count_leaderless()
            self._evict()

    def _count_leaderless(self) -> None:
        for number, shard in self.directory.logs.shards.items():
            if shard.leader == self.directory.node or shard.leader in self._links.up:
                del self._leaderless[number]
            else:
                self._leaderless[number] += 1
                if self._leaderless[number] >= LEADERLESS_LOOKS_MAX:
                    self._notify()

    def _evict(self) -> None:
        """Remove members from their groups if their node was absent at two looks in a row."""
        before, self._absent = self._absent, set()
        for shard in self.directory.logs.shards.values():
            if shard.grouped and shard.is_leader:
                for one in self._absent_members(shard):
                    if one in before:
                        leave = stream_commands.command(stream_commands.LEAVE, *one)
                        shard.submit(leave, lambda _: None)
                    else:
                        self._absent.add(one)

    def _absent_members(self, shard: Shard) -> Iterator[tuple[int, str, Member]]:
        boots = {self.directory.node: self.directory.boot}
        for node in self._links.up:
            if (identity := self._links.identity(node)) is not None:
                boots[node] = identity.boot
        for uid in sorted(shard.grouped):
            state = shard.state(uid)
            assert state is not None
            for name, group in state.stream_state().groups.items():
                for member in group.members:
                    if boots.get(member.node) != member.boot:
                        yield uid, name, member


def _address(payload: object) -> Address | None:
    match payload:
        case (str(host), int(port)):
            return Address(host, port)
    return None
