"""Format versions, which let nodes of different releases run in one cluster.

A format version covers the commands, snapshots and messages that a release understands. The cluster
uses the newest version that all members support, unless an operator holds the current one. It
records the version in the catalog and never lowers it.

Each batch in the log carries the version that was in use when it was submitted. A node that doesn't
support that version stops before applying the batch, because its state would diverge.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

NEWEST_FORMAT: Final = 12
"""The newest format version that this release supports."""
OLDEST_FORMAT: Final = 11
"""The oldest format version that running nodes use. Data of older ones is only read."""


class Format:
    """The first format version of each feature."""

    NODE_VERSIONS: Final = 2

    PARAMETERS: Final = 3
    PLACEMENT: Final = 3  # before it, every node is a member of every group

    ANNOTATIONS: Final = 4
    PREFERRED_SHARDS: Final = 4
    SPECULATIVE_APPLY: Final = 4
    STREAM_COMMANDS: Final = 4  # the stream protocol's chunks, offsets and consumer groups

    AUTO_DELETE_QUEUES: Final = 5  # replicated ones
    LINK_RESUME: Final = 5  # a link moves to a new connection, or goes through a relay
    PASSWORD_REHASH: Final = 5
    RECOVERY_REPORTS: Final = 5
    REPAIR: Final = 5
    SETTLE_AND_REPORT: Final = 5
    STREAM_KEYS: Final = 5

    FEDERATION: Final = 6  # and shovels
    MESSAGE_GROUPS: Final = 6

    ADMISSION: Final = 7  # by the consumers' credit
    ANNOUNCED_PAUSES: Final = 7
    ATTACHMENTS: Final = 7
    AUDIT: Final = 7
    COUNT_WAITING: Final = 7
    DUE_WATERMARK: Final = 7
    LABELS: Final = 7
    MOVE_PLAN: Final = 7
    PAUSED_REPLICAS: Final = 7  # a leader does without a follower whose disk is full
    PURGE: Final = 7
    RECONNECTIONS: Final = 7
    REQUEUE_IN_ORDER: Final = 7
    SET_DEADLINE: Final = 7
    SPARSE_ENTRIES: Final = 7
    TOMBSTONES: Final = 7  # they stay for a while; older leaders would take them for values
    VOTER_READS: Final = 7

    BALANCES: Final = 8
    CLUSTER_CLOCK: Final = 8
    DELAY_QUEUES: Final = 8  # before it, an exchange's delayed messages wait in their destinations
    FORK_CHECKS: Final = 8
    INTAKE: Final = 8  # blocked and sealed queues; requests for room
    LEASES: Final = 8
    MQTT_SESSION_END: Final = 8
    PEEK_COUNTS: Final = 8
    QUORUM_READS: Final = 8
    RELEASED_MESSAGES: Final = 8
    REQUEUE_RECEIPTS: Final = 8
    RETAINED_STREAM: Final = 8
    SYSTEM_QUEUES: Final = 8
    TRANSIENT_MESSAGES: Final = 9

    OUTCOMES: Final = 9
    CLUSTER_ID: Final = 9
    FORK_TERMS: Final = 9  # entries without a timestamp are compared by their terms
    PENDING_CHANGES: Final = 9  # the answer to a quorum read names them
    CLOCK_STEPS: Final = 9
    OWNERS: Final = 9
    STORED_WILLS: Final = 9
    SUBPRIORITIES: Final = 9
    ANSWERED_REQUESTS: Final = 9  # a node that can't serve a request says so
    POLICIES_V2: Final = 9
    LINK_HEALTH: Final = 9
    COUNT_SUBMITTED: Final = 9
    PROVISIONAL_DEADLINES: Final = 9
    KEY_WATCHES: Final = 10
    FILTER_INDEX: Final = 10
    REPORT_SUBMITTED: Final = 10
    ORDINARY_RETRIES: Final = 10
    RUN_STATES: Final = 10
    RUN_RETENTION: Final = 10
    SESSIONS: Final = 10
    REVOCATIONS: Final = 10
    REFUSAL_CODES: Final = 10
    CPU_HEALTH: Final = 10
    CLIENT_WAITS: Final = 10
    RESIGNATIONS: Final = 10  # a leader that steps down tells the nodes without a replica

    POLICIES_V3: Final = 10
    WAITS_BY_CLIENT: Final = 11
    SINGLE_ANNOUNCEMENTS: Final = 11  # a node can wait for the acknowledgements of one cancel
    CALL_STATES: Final = 11
    PURGE_MARKS: Final = 11

    KEPT_STEP_KEYS: Final = 12  # when an operator retries a workflow run


@dataclass(frozen=True, slots=True)
class FormatVersions:
    """The format versions that a node may read and write.

    newest: the newest version that this release supports.
    agreed: returns the cluster's version, according to this node's catalog.
    """

    newest: int = NEWEST_FORMAT
    agreed: Callable[[], int] = lambda: OLDEST_FORMAT
