"""All groups of one node: their clock, their mail, and whom each is to consist of.

Owns the tasks; the groups own all state. Whoever composes a node opens the journal, the links and
the machines, then this, and runs all of them in one nursery: an error here ends the process.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import count
from random import Random

import trio

from leveret.actors import ActorStopped, Probe, supervise, this_turn
from leveret.consensus.config import ReplicasConfig
from leveret.consensus.errors import BadMessage
from leveret.consensus.formats import Formats
from leveret.consensus.group.group import TICK, Group, GroupMessage, LinkChanged, Received
from leveret.consensus.group.member import Member
from leveret.consensus.membership import Configuration, Members, voting
from leveret.consensus.messages import (
    Append,
    ApplyEarly,
    AskHeld,
    Beat,
    EntriesPart,
    FetchEntries,
    FetchState,
    Heard,
    Leads,
    Message,
    Offer,
    StatePart,
    Submit,
    parse,
    to_wire,
)
from leveret.consensus.raft.vouching import Vouching
from leveret.consensus.repair.repairer import Repairer
from leveret.consensus.replicas.disk_health import DiskHealth
from leveret.consensus.replicas.leadership import Leadership
from leveret.consensus.replicas.moving import Newcomers
from leveret.consensus.replicas.saving import Saving, Store
from leveret.consensus.state.applying import Machine, PutAside
from leveret.storage import Journal, Snapshots
from leveret.transport import NodeId, Peers

log = logging.getLogger(__name__)

CHANNEL = "raft"
"""All groups' messages that are small; the group's number is in each message."""

LOG, SUBMIT = "raft log", "raft submit"
"""With a group's number: what may be large, which holds up nothing but what must come behind it."""

_PREFIXES: dict[type[Message], str] = {
    Append: LOG,
    StatePart: LOG,
    EntriesPart: LOG,
    Submit: SUBMIT,
    # Behind the entries that were sent before.
    Offer: LOG,
    Leads: LOG,
    AskHeld: LOG,
    ApplyEarly: LOG,
}

BEATS = "beats"
"""Several of `CHANNEL`'s in one, that nobody waits for: a tick's beats, and the answers to those
that came since the tick before."""

NODE_BEATS = "node beats"
"""What `vouching` says: one beat for all groups that rest."""

IDLE_TICKS = 10
"""How often a leader whose group rests looks whether the catalog has placed it elsewhere."""


class Replicas:
    """The groups of a node, number 0 the catalog's.

    machines: fresh ones, one a group.
    incarnation: of this node's data folder: greater than that of any earlier one of this node.
    desired: which nodes are to be members, with their incarnations; empty if nobody knows yet.
        Each group's leader works towards it.
    placed: which of them are to have a copy of a group, the one first that is to lead it; all if it
        names nobody, and whoever has one if that is None. All nodes have the catalog, but only
        those that it names decide there.
    boot: greater than at every earlier start of this node.

    Raises:
        BadSnapshot, CorruptSnapshot, DamagedEntry: a group's state cannot be rebuilt here.
        MachineFailed: a machine raised while its log was replayed.
    """

    def __init__(
        self,
        *,
        node: NodeId,
        incarnation: int,
        desired: Callable[[], Members],
        placed: Callable[[int], Sequence[int] | None] = lambda _: (),
        boot: int,
        journal: Journal,
        snapshots: Snapshots,
        machines: Sequence[Machine],
        peers: Peers,
        wall_clock_ms: Callable[[], int],
        rng: Random,
        config: ReplicasConfig | None = None,
        formats: Formats | None = None,
        put_aside: Callable[[PutAside], None] = lambda _: None,
    ) -> None:
        self._node = node
        self._incarnation = incarnation
        self._peers = peers
        self._config = config or ReplicasConfig()
        self._let_go_until_s: dict[NodeId, float] = {}
        self.full: Collection[int] = ()
        """Nodes that are to lead no more than they do."""
        self._newcomers = Newcomers(
            peers,
            lambda group: self.groups[group].configuration,
            lambda group, fetch: self._tell(self.groups[group], fetch),
            bytes_per_s=self._config.move_bytes_per_s,
        )
        self._desired = desired
        self._placed = placed
        stores = [Store(snapshots, journal, journal.log(n)) for n in range(len(machines))]
        self._vouching = Vouching(self._config.group.engine, rouse=self._rouse)
        members = (
            Member(
                number,
                node=node,
                incarnation=incarnation,
                desired=partial(self._wanted, number),
                boot=boot,
                log=journal.log(number),
                durability=journal,
                snapshots=stores[number],
                machine=machine,
                send=self._send,
                is_congested=partial(self._newcomers.is_held_back, number),
                vouching=self._vouching,
                now_s=this_turn().now_s,
                wall_clock_ms=wall_clock_ms,
                rng=Random(rng.random()),  # noqa: S311
                config=self._config.group,
                formats=formats,
                put_aside=put_aside,
            )
            for number, machine in enumerate(machines)
        )
        self.groups = tuple(Group(member, self._vouching) for member in members)
        self.disk_health = DiskHealth(journal, peers, tick_s=self._config.tick_s)
        self._leadership = Leadership(
            node,
            self.groups,
            peers,
            self.disk_health,
            placed=placed,
            leaving=lambda: self.leaving,
            full=lambda: self.full,
            config=self._config,
        )
        self._saving = Saving(self.groups, stores)
        self.repairer = Repairer(node, self.groups, journal, peers, self._saving.take)
        self._is_running = False
        # What goes to each node with the next tick.
        self._beats: dict[NodeId, list[tuple[object, ...]]] = {}
        self._is_gathering = False
        # Of groups that had nothing to do: where they were placed, what they consisted of, and what
        # they are to consist of by that.
        self._idle: dict[int, tuple[Sequence[int] | None, Configuration, Configuration]] = {}
        # Of these, who rests and is led here.
        self._led: set[int] = set()
        self._looked_for: tuple[Members, set[NodeId]] = {}, set()
        self._channels = [
            {kind: f"{prefix} {group.number}" for kind, prefix in _PREFIXES.items()}
            for group in self.groups
        ]
        for channel in {CHANNEL, *(name for of in self._channels for name in of.values())}:
            peers.on_message(channel, self._receive)
        peers.on_message(BEATS, self._receive_beats)
        peers.on_message(NODE_BEATS, self._receive_node_beat)
        peers.on_up(self._link_up)
        peers.on_down(self._link_down)
        journal.on_durable(self._became_durable)

    @property
    def is_fresh(self) -> bool:
        """Whether this node's data folder holds nothing of any group yet."""
        return not any(group.configuration.voters for group in self.groups)

    def found(self) -> None:
        """Begin the history of all groups that have none here, with this node as only member.

        To be called only where no node holds data of the cluster; again after a crash within it.
        """
        for group in self.groups:
            if not group.configuration.voters:
                group.member.found()
                self._tell(group, TICK)  # alone it stands for election at once

    def found_group(self, number: int) -> None:
        """Begin the history of one group that nobody has, with this node as only member."""
        group = self.groups[number]
        if not group.configuration.voters:
            group.member.found()
            self._tell(group, TICK)

    def are_voters(self, nodes: Collection[NodeId]) -> bool:
        """Whether all of `nodes` are voters where each is to be one, as far as this node knows.

        Groups that are placed are left aside: a node serves their queues without a copy, too.
        Itself only in its present incarnation: a snapshot may be of a time before its disk was
        lost, and says that it votes.
        """
        for group in self.groups:
            if group.number and self._placed(group.number) != ():
                continue
            known = group.configuration.voters
            voters = set(nodes) & self._voting(group.number, nodes)
            if not known.keys() >= voters:
                return False
            if self._node in voters and known[self._node] != self._incarnation:
                return False
        return True

    def let_go(self, node: NodeId, for_s: float) -> None:
        """Have no group count on `node` for so long: it keeps the log, and has no vote.

        For a node that is to be removed. All nodes must be told, and again before the time is
        over; after that it gets its votes back. 0 ends it at once.
        """
        self._let_go_until_s[node] = trio.current_time() + for_s

    def _wanted(self, group: int, desired: Members | None = None) -> Configuration:
        """Return what a group is to consist of now; desired: what `desired` gives."""
        desired = self._desired() if desired is None else desired
        chosen = self._voting(group, desired)
        voters = {node: i for node, i in desired.items() if node in chosen}
        learners = {} if group or not voters else {n: desired[n] for n in desired.keys() - voters}
        leaving, placed = self.leaving, self._placed(group)
        # Where somebody else can take its place, the catalog will say so: nothing goes before.
        if not desired.keys() - leaving - set(placed or voters):
            for node in leaving & voters.keys():
                learners[node] = voters.pop(node)
        return Configuration(voters, learners)

    def _voting(self, group: int, nodes: Collection[NodeId]) -> set[NodeId]:
        """Return the nodes that are to vote in a group now; `nodes` are all."""
        placed = self._placed(group)
        if placed == ():
            return set(nodes)
        now = self.groups[group].configuration
        return set(now.voters) if placed is None else voting(now, nodes, placed)

    @property
    def leaving(self) -> set[NodeId]:
        """Nodes that are let go now."""
        now_s = trio.current_time()
        self._let_go_until_s = {n: s for n, s in self._let_go_until_s.items() if s > now_s}
        return set(self._let_go_until_s)

    async def run(
        self,
        probe: Probe | None = None,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run all groups until cancelled; the journal and the links must run beside it.

        Raises:
            ExceptionGroup: of the error that stopped a group; the process must end.
        """
        async with supervise(probe) as supervisor, trio.open_nursery() as nursery:
            for group in self.groups:
                supervisor.spawn(
                    lambda group=group: group,  # type: ignore[misc]
                    f"group {group.number}",
                    escalates=lambda _: True,
                )
            # Actors take messages once their tasks have begun. Trio runs the tasks of a turn in any
            # order, this one too, so a node that is linked already waits for a second turn.
            await trio.lowlevel.checkpoint()
            if self._peers.up:
                await trio.lowlevel.checkpoint()
            self._is_running = True
            for peer in sorted(self._peers.up):
                self._link_up(peer)
            nursery.start_soon(self._tick)
            nursery.start_soon(self._saving.run, self._config.snapshot_check_s)
            nursery.start_soon(self._leadership.spread)
            nursery.start_soon(self.repairer.run)
            task_status.started()

    def prefer(self, group: int, node: NodeId | None) -> None:
        """See `Leadership.prefer`."""
        self._leadership.prefer(group, node)

    async def hand_over(self, within_s: float) -> None:
        """See `Leadership.hand_over`."""
        await self._leadership.hand_over(within_s)

    async def save_snapshots(self, *, for_room: bool = False) -> None:
        """Save a snapshot of each group that applied anything since its last one, due or not.

        for_room: for a disk that is low: the log before a snapshot can go.
        """
        await self._saving.take_all(for_room=for_room)

    async def save_snapshot(self, group: int) -> None:
        """Save one of this group, due or not."""
        await self._saving.take(group)

    # Mail.

    def _send(self, node: NodeId, group: int, message: Message) -> bool:
        payload = to_wire(group, message)
        if self._is_gathering and isinstance(message, Beat | Heard):
            self._beats.setdefault(node, []).append(payload)
            return True
        if group in self._newcomers.unsteady:
            self._newcomers.sent(node, group, message)
        return self._peers.send(node, self._channels[group].get(type(message), CHANNEL), payload)

    def _receive(self, sender: NodeId, payload: object) -> None:
        found = self._parse(sender, payload)
        if found is None:
            return
        group, message = found
        is_fetch = isinstance(message, FetchState | FetchEntries)
        if is_fetch and self._newcomers.has(group.number, sender):
            self._newcomers.ask(group.number, Received(sender, message))
        else:
            self._tell(group, Received(sender, message))

    def _parse(self, sender: NodeId, payload: object) -> tuple[Group, Message] | None:
        try:
            number, message = parse(payload)
        except BadMessage as error:
            log.warning(
                "ignored a message from another node, because it is malformed; please report this",
                extra={"peer": sender, "error": str(error)},
            )
            return None
        if number < len(self.groups):
            return self.groups[number], message
        log.warning(
            "ignored a message from another node, because it is for a Raft group that this "
            "node does not have",
            extra={"peer": sender, "group": number},
        )
        return None

    def _receive_beats(self, sender: NodeId, payload: object) -> None:
        if not self._is_running or not isinstance(payload, tuple):
            return
        self._is_gathering = True
        for beat in payload:
            found = self._parse(sender, beat)
            if found is not None and isinstance(found[1], Beat | Heard):
                self._hear(found[0], sender, found[1])
        self._is_gathering = False

    def _hear(self, group: Group, sender: NodeId, beat: Beat | Heard) -> None:
        try:
            group.hear(sender, beat)
        except ActorStopped:
            log.debug(
                "ignored a heartbeat, because its Raft group has stopped on this node",
                extra={"group": group.number},
            )

    def _receive_node_beat(self, sender: NodeId, payload: object) -> None:
        if not self._is_running:
            return
        try:
            self._vouching.receive(sender, payload, trio.current_time())
        except BadMessage as error:
            log.warning(
                "ignored a heartbeat from another node, because it is malformed; please report "
                "this",
                extra={"peer": sender, "error": str(error)},
            )

    def _rouse(self, number: int) -> None:
        if number < len(self.groups):  # others may have more of them
            self.groups[number].rouse()

    def _link_up(self, peer: NodeId) -> None:
        self._vouching.connected(peer)
        incarnation = self._peers.incarnation(peer)
        self._tell_all(LinkChanged(peer, is_up=True, incarnation=incarnation))

    def _link_down(self, peer: NodeId) -> None:
        self._vouching.disconnected(peer)
        self._tell_all(LinkChanged(peer, is_up=False))

    def _tell_all(self, message: GroupMessage) -> None:
        for group in self.groups:
            self._tell(group, message)

    def _tell(self, group: Group, message: GroupMessage) -> None:
        if not self._is_running:
            return
        try:
            group.ref.tell(message)
        except ActorStopped:
            # The node is stopping; the others treat it like one that is gone.
            log.debug(
                "ignored a message, because its Raft group has stopped on this node",
                extra={"group": group.number},
            )

    def _became_durable(self) -> None:
        for number in sorted(self._vouching.awake):
            group = self.groups[number]
            if not group.member.may_wait:
                continue
            try:
                group.became_durable()
            except ActorStopped:
                log.debug(
                    "ignored a wake-up, because its Raft group has stopped on this node",
                    extra={"group": group.number},
                )

    # Tasks.

    async def _tick(self) -> None:
        for tick in count():
            desired, leaving = self._desired(), self.leaving
            if (desired, leaving) != self._looked_for:
                self._looked_for = desired, leaving
                self._idle.clear()
                self._greet_again()
            if tick % IDLE_TICKS == 0 or not self._idle:
                self._rouse_led()
            self._newcomers.unsteady.clear()
            self._is_gathering = True
            awake = sorted(self._vouching.awake)
            self._saving.unsaved.update(awake)
            for number in awake:
                self._tick_group(self.groups[number], desired)
            self._is_gathering = False
            self._newcomers.pass_time(trio.current_time())
            beats, self._beats = self._beats, {}
            for node, gathered in beats.items():
                self._peers.send(node, BEATS, tuple(gathered))
            for node, beat in self._vouching.tick(trio.current_time()):
                self._peers.send(node, NODE_BEATS, beat)
            self._leadership.tick(trio.current_time())
            await trio.sleep(self._config.tick_s)

    def _greet_again(self) -> None:
        """Tell nodes without a replica who leads what this node leads.

        A node whose disk is new may lead before it knows the catalog, and with it that there are
        such nodes.
        """
        for group in self.groups[1:]:
            if group.is_leader:
                self._rouse(group.number)
                group.member.visitors.is_due = True

    def _tick_group(self, group: Group, desired: Members) -> None:
        number, now = group.number, group.configuration
        known, placed = self._idle.get(number), self._placed(number)
        if known is None or known[0] != placed or known[1] is not now:
            known = placed, now, self._wanted(number, desired)
        wanted = known[2]
        if group.beat(wanted):
            self._idle[number] = known
            if group.is_resting and group.is_leader:
                self._led.add(number)
        else:
            self._idle.pop(number, None)
            if number and group.is_leader and now != wanted:
                self._newcomers.unsteady.add(number)
            self._tell(group, TICK)

    def _rouse_led(self) -> None:
        """Have groups that rest looked at by their leader, if they may have to change members."""
        for number in sorted(self._led):
            known = self._idle.get(number)
            if known is None or known[0] != self._placed(number):
                self._led.discard(number)
                self._rouse(number)
