"""Raft consensus, with which the nodes agree on every change.

Each of these subpackages uses only those that are listed after it:

- `replicas` runs all Raft groups of a node, balances leaders and saves snapshots.
- `repair` replaces damaged entries and snapshots with data from other replicas.
- `group` is one node's member of one group, and the actor that the broker uses.
- `snapshots` retains snapshots, sends them to lagging members, and makes backups.
- `state` applies each command of the log to the state machine exactly once.
- `raft` is the Raft engine, which wraps PySyncObj and adds safety checks.

All of them share the modules `membership`, `entries`, `messages` and `durability`.
`docs/internals/consensus.md` describes the design.
"""

from leveret.consensus.config import EngineConfig, GroupConfig, ReplicasConfig
from leveret.consensus.disk_space import DiskSpace as DiskSpace
from leveret.consensus.durability import Durability
from leveret.consensus.entries import Command, join_lazily
from leveret.consensus.errors import (
    BadEntry,
    BadMessage,
    BadSnapshot,
    ConsensusError,
    MachineFailed,
    SafetyViolation,
)
from leveret.consensus.group.clock import CLOCK_TOLERANCE_MS, SLEW_RATE, GroupClock, LogDates
from leveret.consensus.group.clock_corrections import ClockCorrections
from leveret.consensus.group.group import Group
from leveret.consensus.group.status import GroupStatus, PeerStatus
from leveret.consensus.membership import Configuration, Members
from leveret.consensus.raft.engine import Role, SnapshotPosition
from leveret.consensus.replicas.replicas import Replicas
from leveret.consensus.snapshots.backup import FetchResult, GroupBackup, GroupBackupFailed
from leveret.consensus.snapshots.force_new_cluster import force_single_member
from leveret.consensus.state.applier import PoisonCommand, StateMachine
from leveret.consensus.state.sessions import LeaderOnly, UnknownReply
from leveret.transport.formats import NEWEST_FORMAT as NEWEST_FORMAT
from leveret.transport.formats import FormatVersions

__all__ = [
    "CLOCK_TOLERANCE_MS",
    "NEWEST_FORMAT",
    "SLEW_RATE",
    "BadEntry",
    "BadMessage",
    "BadSnapshot",
    "ClockCorrections",
    "Command",
    "Configuration",
    "ConsensusError",
    "DiskSpace",
    "Durability",
    "EngineConfig",
    "FetchResult",
    "FormatVersions",
    "Group",
    "GroupBackup",
    "GroupBackupFailed",
    "GroupClock",
    "GroupConfig",
    "GroupStatus",
    "LeaderOnly",
    "LogDates",
    "MachineFailed",
    "Members",
    "PeerStatus",
    "PoisonCommand",
    "Replicas",
    "ReplicasConfig",
    "Role",
    "SafetyViolation",
    "SnapshotPosition",
    "StateMachine",
    "UnknownReply",
    "force_single_member",
    "join_lazily",
]
