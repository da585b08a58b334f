"""Consensus: Raft groups, in which the nodes agree on every change.

From the top down to the core; each folder uses only those below it:

replicas    all groups of a node: which it leads, when snapshots are saved
repair      damaged entries and snapshots, fetched from other replicas
group       one group on one node: the actor that the broker uses, and what its member does
snapshots   how they are kept, fetched by a member that lags behind the log, and copied
state       what a group computes from its log, exactly once a command
raft        the engine over PySyncObj's core, and the guard that makes it safe

Beside them is what all of them know: `membership`, `entries`, `messages`, `formats`,
`durability`.
`docs/internals/consensus.md` names all files.
"""

from leveret.consensus.config import EngineConfig, GroupConfig, ReplicasConfig
from leveret.consensus.durability import Durability
from leveret.consensus.errors import (
    BadEntry,
    BadMessage,
    BadSnapshot,
    ConsensusError,
    MachineFailed,
    SafetyViolation,
)
from leveret.consensus.formats import NEWEST as NEWEST_FORMAT
from leveret.consensus.formats import Formats
from leveret.consensus.group.group import Group
from leveret.consensus.group.status import GroupStatus, PeerStatus
from leveret.consensus.membership import Configuration, Members
from leveret.consensus.raft.engine import Role, SnapshotMark
from leveret.consensus.replicas.replicas import Replicas
from leveret.consensus.snapshots.copying import GroupCopy, Lent, NoCopy
from leveret.consensus.snapshots.survival import go_on_alone
from leveret.consensus.state.applying import Machine, PutAside
from leveret.consensus.state.sessions import Unknown

__all__ = [
    "NEWEST_FORMAT",
    "BadEntry",
    "BadMessage",
    "BadSnapshot",
    "Configuration",
    "ConsensusError",
    "Durability",
    "EngineConfig",
    "Formats",
    "Group",
    "GroupConfig",
    "GroupCopy",
    "GroupStatus",
    "Lent",
    "Machine",
    "MachineFailed",
    "Members",
    "NoCopy",
    "PeerStatus",
    "PutAside",
    "Replicas",
    "ReplicasConfig",
    "Role",
    "SafetyViolation",
    "SnapshotMark",
    "Unknown",
    "go_on_alone",
]
