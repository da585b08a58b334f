"""What the controls answer; the command line reads it, and prints it as JSON if asked."""

from __future__ import annotations

from typing import Any, Final, Generic, Literal, TypeVar

import msgspec

N = TypeVar("N")
T = TypeVar("T")

_ZERO: Final[Any] = 0

Phase = Literal["starting", "serving", "stopping"]
"""starting: clients are not served yet, most likely because a majority is not there."""


class Listed(msgspec.Struct, Generic[T], frozen=True, kw_only=True):
    """What the nodes told together; `silent` are the names of those that did not."""

    rows: list[T]
    silent: list[str]


class Counts(msgspec.Struct, Generic[N], frozen=True, kw_only=True):
    """What a node did: see `Counters`. The first release tells the first four.

    `queues_created` and `queues_deleted` are those of the cluster while this node led its catalog.
    """

    published: N = _ZERO
    confirmed: N = _ZERO
    delivered: N = _ZERO
    settled: N = _ZERO
    published_to_confirm: N = _ZERO
    returned: N = _ZERO
    dropped: N = _ZERO
    delivered_no_ack: N = _ZERO
    got: N = _ZERO
    got_no_ack: N = _ZERO
    got_empty: N = _ZERO
    redelivered: N = _ZERO
    acknowledged: N = _ZERO
    connections_opened: N = _ZERO
    connections_closed: N = _ZERO
    channels_opened: N = _ZERO
    channels_closed: N = _ZERO
    queues_declared: N = _ZERO
    queues_created: N = _ZERO
    queues_deleted: N = _ZERO
    journal_records: N = _ZERO
    """Durable on this node's disk."""
    journal_syncs: N = _ZERO


Totals = Counts[int]
"""Since the node started."""
Rates = Counts[float]
"""A second, over the last seconds."""


class MemberLag(msgspec.Struct, frozen=True, kw_only=True):
    """What a leader knows of another member: the last entry that it holds, and how many it lacks.

    The others' last index is 0 until they have answered this leader.
    """

    match_index: int
    lag: int


class GroupHere(msgspec.Struct, frozen=True, kw_only=True):
    """One Raft group as one node sees it; group 0 is the catalog, the others are the shards."""

    group: int
    role: str
    term: int
    leader: int | None
    is_ready: bool
    commit_index: int
    applied_index: int
    last_index: int
    peers: dict[int, MemberLag]
    """Of the leader only."""
    voters: list[int]
    learners: list[int]
    """Members that get the log and do not vote yet."""
    durable_index: int = 0
    snapshot_index: int = 0


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One node, as it sees itself."""

    node: int
    name: str
    cluster: str
    version: str
    is_compiled: bool = False
    """Whether its program has the compiled module."""
    pid: int
    phase: Phase
    incarnation: int
    """Of its data folder."""
    boot: int
    uptime_s: float
    data_dir: str
    amqp: list[str]
    amqp_tls: list[str]
    peers: str | None
    """Where it takes other nodes' links; None if it takes none."""
    linked: list[int]
    alarms: list[str]
    memory_bytes: int | None
    memory_limit_bytes: int | None
    disk_free_bytes: int
    disk_free_limit_bytes: int
    connections: int
    channels: int = 0
    consumers: int = 0
    queues: int
    """Of the whole cluster, as this node knows."""
    messages_ready: int
    """In the queues that this node leads; likewise `messages_unacked`."""
    messages_unacked: int
    totals: Totals
    rates: Rates
    groups: list[GroupHere]
    newest_format: int = 1
    """What its program knows; the first release does not say."""
    management: list[str] = []
    """URLs."""
    put_aside: list[str] = []
    """Files of its data folder with commands that no node can carry out."""
    copies_wait: str = ""
    """Why copies that are to move stay where they are, in words; empty if none do."""
    mqtt: list[str] = []
    mqtt_tls: list[str] = []
    stomp: list[str] = []
    stomp_tls: list[str] = []
    stream: list[str] = []
    stream_tls: list[str] = []
    is_disk_slow: bool = False
    relayed: dict[str, str] = {}
    """The names of the nodes that it reaches only through a third node, each with that node's."""


class NodeSeen(msgspec.Struct, frozen=True, kw_only=True):
    """One node of the cluster as the asked node sees it."""

    node: int
    name: str
    is_up: bool
    addresses: list[str]
    incarnation: int
    boot: int
    phase: Phase | None
    """None if it did not tell."""
    version: str | None
    """Of its program: as it tells, else as the cluster remembers."""
    leads: list[int]
    """The groups that it leads."""
    newest_format: int | None = None
    """Likewise; None if nobody knows."""
    put_aside: int = 0
    """How many commands it keeps that no node can carry out."""
    is_disk_slow: bool = False
    relayed: dict[str, str] = {}
    """As in `NodeStatus`."""


class MemberSeen(msgspec.Struct, frozen=True, kw_only=True):
    """One member of a group; the fields are None if neither it nor the leader told."""

    node: int
    is_voter: bool
    role: str | None
    applied_index: int | None
    lag: int | None


class GroupSeen(msgspec.Struct, frozen=True, kw_only=True):
    """One Raft group as its leader sees it, or without one, as those see it who answered."""

    group: int
    leader: int | None
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    members: list[MemberSeen]

    @property
    def voters(self) -> list[int]:
        """The nodes that vote in it."""
        return [member.node for member in self.members if member.is_voter]


class ClusterStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster as one node sees it, and as those tell that it has links to."""

    cluster: str
    asked: int
    nodes: list[NodeSeen]
    groups: list[GroupSeen]
    format: int = 1
    """What the nodes have agreed on."""


class Transferred(msgspec.Struct, frozen=True, kw_only=True):
    """Who led a group, and who does now; the same if there was nothing to do."""

    group: int
    before: int
    now: int


class Moved(msgspec.Struct, frozen=True, kw_only=True):
    """A group that is led by another node now."""

    group: int
    before: int
    now: int


class NotMoved(msgspec.Struct, frozen=True, kw_only=True):
    """A group that should be led by another node, and why it is not."""

    group: int
    text: str


class Rebalanced(msgspec.Struct, frozen=True, kw_only=True):
    """What was moved and what was not; and how many groups each node leads now."""

    moved: list[Moved]
    failed: list[NotMoved]
    leads: dict[int, int]


class CopiesMove(msgspec.Struct, frozen=True, kw_only=True):
    """A group that does not have its copies where they are to be."""

    group: int
    members: list[int]
    wanted: list[int]
    waits_for: str = ""
    """What holds it up, in words; empty if nothing does."""
    bytes_per_s_max: int = 0
    """What each node sends of copies at most; 0: as much as it can."""


class GroupVotes(msgspec.Struct, frozen=True, kw_only=True):
    """Who votes in a group, as one node knows."""

    term: int
    is_led: bool
    """It is the leader who says this."""
    voters: list[int]
    learners: list[int]
    is_settled: bool
    """A majority has agreed to it."""


class Leaving(msgspec.Struct, frozen=True, kw_only=True):
    """A node that is to be removed, and the groups that still count on it."""

    node: int
    name: str
    groups: list[int]
    waits_for: str
    """What holds it up, in words; empty if nothing but a moment."""


class Removed(msgspec.Struct, frozen=True, kw_only=True):
    """The node that belongs to the cluster no more."""

    node: int
    name: str


class Survivor(msgspec.Struct, frozen=True, kw_only=True):
    """The node that is to go on alone."""

    name: str
    lost: list[str]
    """All others, by name."""
    may_lose: bool
    """Some of what was confirmed may have been with the others only."""
    lost_queues: int = 0
    """Queues of which this node has no copy: they will be empty."""


class GroupDigest(msgspec.Struct, frozen=True, kw_only=True):
    """A hash of one replica's state after the entry that it applied last."""

    group: int
    applied_index: int
    digest: str


class Digests(msgspec.Struct, frozen=True, kw_only=True):
    """The states of all replicas of a node."""

    node: int
    groups: list[GroupDigest]


class JoinGuide(msgspec.Struct, frozen=True, kw_only=True):
    """What another node needs to join by the asked one."""

    cluster: str
    address: str
    token: str
    is_local: bool
    """Only nodes of the same machine reach the address."""


class Token(msgspec.Struct, frozen=True, kw_only=True):
    """The secret that the nodes of a cluster share, in hexadecimal digits."""

    token: str
