"""Deliberate bugs (mutations), which the simulation must be able to find.

Each mutation is a plausible mistake, such as a missing sync or a forgotten vote. A simulation that
misses them would miss real bugs, too. A mutation edits a function's source text and recompiles it.
If the source has changed so that the edit no longer matches, the mutation raises an error.
"""

from __future__ import annotations

import inspect
import sys
import textwrap
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from importlib import import_module
from types import CodeType, FunctionType
from typing import Final

from chaos.simulation.faults import FAULT_KINDS
from chaos.simulation.maintenance import MAINTENANCE_KINDS as PLANNED_WORK
from chaos.simulation.replica_moves import PLACEMENT_KINDS as PLACED


@dataclass(frozen=True)
class SourceEdit:
    """One text replacement in the source of a function.

    target: `module:function` or `module:Class.method`.
    old: the text to replace, which must occur on exactly one line.
    """

    target: str
    old: str
    new: str


class Mutation:
    """A deliberate bug, with the simulation settings that find it.

    kinds: the kinds of faults that expose the bug fastest.
    simulator: "nodes" for whole nodes; "amqp10" for nodes with AMQP 1.0 clients; "engines" for the
        faster consensus-only simulator; or "scene" if only a scripted test finds the bug.
    seeds: seeds that are known to find the bug, fastest first.
    """

    def __init__(
        self,
        description: str,
        *edits: SourceEdit,
        simulator: str = "nodes",
        kinds: tuple[str, ...] = FAULT_KINDS,
        seeds: tuple[int, ...] = (),
    ) -> None:
        self.description, self.edits = description, edits
        self.simulator, self.kinds, self.seeds = simulator, kinds, seeds


_SYNCOBJ_TARGET: Final = "pysyncobj.syncobj:SyncObj."
_GUARD_TARGET: Final = "leveret.consensus.raft.safety_guard:SafetyGuard."
_SPECULATIVE_APPLY_TARGET: Final = "leveret.consensus.raft.speculative_apply:SpeculativeApply."
_CORE_JOURNAL_TARGET: Final = "leveret.consensus.raft.core:CoreJournal."
_RAFT_MEMBER_TARGET: Final = "leveret.consensus.group.member:RaftMember."
_LEADER_BALANCER_TARGET: Final = "leveret.consensus.replicas.leadership:LeaderBalancer."
_COALESCED_HEARTBEATS_TARGET: Final = "leveret.consensus.raft.quiescence:CoalescedHeartbeats."
_SESSIONS_MODULE: Final = "leveret.consensus.state.sessions:"
_QUEUES_PACKAGE: Final = "leveret.broker.queues."
_MESSAGE_TRACKER_TARGET: Final = "leveret.broker.queues.leader.tracker:MessageTracker."
_GROUP_SCHEDULER_TARGET: Final = "leveret.broker.queues.leader.groups:GroupScheduler."
_ENQUEUE_BATCHER_TARGET: Final = "leveret.broker.queues.enqueue_batcher:EnqueueBatcher."
_STREAM_LEADER_TARGET: Final = "leveret.broker.queues.leader.stream_leader:StreamLeader."
_REPLICATED_PACKAGE: Final = "leveret.broker.queues.replicated."
_STORAGE_PACKAGE: Final = "leveret.storage."
_REPAIR_PACKAGE: Final = "leveret.consensus.repair."
_LEADER_CHANGE_FAULTS: Final = ("kill-leader", "pause-leader", "stop", "isolate", "reset")
"""The faults that cause a change of leader."""

MUTATIONS: Final[dict[str, Mutation]] = {
    "no-sync": Mutation(
        "the journal promises without a sync",
        SourceEdit(
            _STORAGE_PACKAGE + "segments:ActiveSegment.sync", "await self._file.sync()", "pass"
        ),
        kinds=("outage", "power", "kill"),
        seeds=(1,),
    ),
    "vote-forgotten": Mutation(
        "a vote is not written to disk, the term is",
        SourceEdit(
            _CORE_JOURNAL_TARGET + "setCurrentTerm",
            "self._log.save_vote(term, votedForNodeId)",
            "self._log.save_vote(term, None)",
        ),
        simulator="scene",
    ),
    "promise-before-durable": Mutation(
        "votes and acknowledgements leave before they are durable",
        SourceEdit(
            _GUARD_TARGET + "take_outgoing",
            "while awaiting_sync and awaiting_sync[0][0] <= durable:",
            "while awaiting_sync:",
        ),
        simulator="scene",
    ),
    "leader-counts-early": Mutation(
        "a leader counts itself before its own log is durable",
        SourceEdit(
            _CORE_JOURNAL_TARGET + "_last_committable_index",
            "self._log.durable_index",
            "self._log.last_index",
        ),
        SourceEdit(
            "leveret.consensus.raft.engine:RaftEngine.has_work_after_sync",
            "commit < self._log.durable_index",
            "commit < self._log.last_index",
        ),
        simulator="scene",
    ),
    "old-term-committed": Mutation(
        "a leader commits an entry of an earlier term by counting",
        SourceEdit(
            _SYNCOBJ_TARGET + "_onTick",
            "if commitTerm != self.__raftCurrentTerm:",
            "if commitTerm is None:",
        ),
        simulator="scene",
    ),
    "voter-compares-nothing": Mutation(
        "a vote goes to a candidate whose log is behind",
        SourceEdit(
            _SYNCOBJ_TARGET + "_SyncObj__onMessageReceived",
            "lastLogIdx < self.__getCurrentLogIndex()",
            "lastLogIdx is None",
        ),
        SourceEdit(
            _SYNCOBJ_TARGET + "_SyncObj__onMessageReceived",
            "if lastLogTerm < self.__getCurrentLogTerm():",
            "if lastLogTerm is None:",
        ),
        SourceEdit(
            _GUARD_TARGET + "_receive_pre_vote_request", "and candidate_log_end >= own_log_end", ""
        ),
        simulator="engines",
        seeds=(3,),
    ),
    "two-votes": Mutation(
        "a node votes again in a term",
        SourceEdit(
            _SYNCOBJ_TARGET + "_SyncObj__onMessageReceived",
            "if self.__votedForNodeId is not None:",
            "if self.__selfNode is None:",
        ),
        SourceEdit(
            _STORAGE_PACKAGE + "log:GroupLog.save_vote",
            "or (term == self.term and self.voted_for is not None)",
            "",
        ),
        simulator="engines",
        seeds=(17,),
    ),
    "appended-anywhere": Mutation(
        "a follower does not compare what comes before an append",
        SourceEdit(
            _SYNCOBJ_TARGET + "_SyncObj__onMessageReceived",
            "if prevEntries[0][2] != prevLogTerm:",
            "if prevEntries[0] is None:",
        ),
        simulator="engines",
        seeds=(1,),
    ),
    "torn-flush-accepted": Mutation(
        "recovery takes the whole part of a torn flush",
        SourceEdit(
            _STORAGE_PACKAGE + "reader:SegmentReader._read_intact_flushes",
            "if offset != end:",
            "if not records and offset != end:",
        ),
        simulator="scene",
    ),
    "damage-taken-for-torn": Mutation(
        "a damaged last flush is cut off like a torn one",
        SourceEdit(
            _STORAGE_PACKAGE + "reader:SegmentReader._end_of_complete_flush",
            "None if self._lacks_sector(start, stop) else stop",
            "None",
        ),
        simulator="scene",
    ),
    "incomplete-journal-votes": Mutation(
        "a node whose journal has lost its end takes part without asking all other voters",
        SourceEdit(
            _REPAIR_PACKAGE + "recovery:GroupRecovery._catch_up_with_voters",
            "if not voters or not voters <= responses.keys():",
            "if not responses:",
        ),
        simulator="scene",
    ),
    "repaired-with-nothing": Mutation(
        "a repair gets an empty entry in place of the damaged one",
        SourceEdit(
            _REPAIR_PACKAGE + "protocol:build_response",
            "term_at(index), command)",
            "term_at(index), bytes([1]))",
        ),
        kinds=("garble",),
        seeds=(1,),
    ),
    "repair-not-stored": Mutation(
        "a repaired entry isn't written to the journal",
        SourceEdit(_STORAGE_PACKAGE + "log:GroupLog.repair", "self._buffer(record)", "pass"),
        kinds=("garble", "ruin"),
        seeds=(0,),
    ),
    "lost-end-not-copied": Mutation(
        "a node whose journal has lost its end doesn't copy the most up-to-date log",
        SourceEdit(
            _REPAIR_PACKAGE + "recovery:GroupRecovery._catch_up_with_voters",
            "and source != self._node",
            "and False",
        ),
        simulator="scene",
    ),
    "failed-sync-trusted": Mutation(
        "what a failed sync lost is taken for durable after a restart",
        SourceEdit(
            _STORAGE_PACKAGE + "recovery:_truncate_torn_tail",
            "file.overwrite(",
            "(lambda *_: None)(",
        ),
        simulator="scene",
    ),
    "snapshot-forgets-sessions": Mutation(
        "a snapshot has no table of sessions",
        SourceEdit(
            "leveret.consensus.state.manifest:SnapshotManifest.encode",
            "self.sessions.encode()",
            "SessionTable().encode()",
        ),
        kinds=("kill", "kill-leader", "reset", "stop"),
        seeds=(1,),
    ),
    "snapshot-forgets-mark": Mutation(
        "a snapshot has no marks of redelivery",
        SourceEdit(
            "leveret.broker.queues.replicated.state:QueueState.from_wire",
            'state.delivery_watermark = cast("int", watermark)',
            "del watermark",
        ),
        simulator="scene",
    ),
    "trimmed-too-early": Mutation(
        "the log is trimmed before a snapshot covers it",
        SourceEdit(
            _RAFT_MEMBER_TARGET + "trim_log",
            "min(self.retention.snapshot_index - 1, self.engine.safe_index)",
            "self.engine.applied_index - 1",
        ),
        simulator="scene",
    ),
    "repeats-admitted": Mutation(
        "a batch that was sent again is applied again",
        SourceEdit(
            _SESSIONS_MODULE + "SessionTable.admit",
            "if batch.boot < boot or batch.sequence != last + 1:",
            "if batch.boot < boot or batch.sequence > last + 1:",
        ),
        SourceEdit(
            _SESSIONS_MODULE + "ProposalQueue.offer",
            "if batch.sequence != expected:",
            "if batch.sequence > expected:",
        ),
        kinds=("reset", "kill-leader", "isolate", "pause-leader"),
        seeds=(2,),
    ),
    "not-sent-again": Mutation(
        "what was lost on the way to a leader is not sent again",
        SourceEdit(
            _SESSIONS_MODULE + "CommandOutbox.rewind",
            "self._sent_sequence = max(sequence - 1, self._last_sequence - "
            "len(self._pending_batches))",
            "return",
        ),
        kinds=("reset", "kill-leader", "isolate", "forget"),
        seeds=(0,),
    ),
    "confirmed-before-commit": Mutation(
        "a publish is confirmed when it is submitted",
        SourceEdit(
            _ENQUEUE_BATCHER_TARGET + "_submit_batches",
            "self._log.submit(command, stored, durability)",
            "self._log.submit(command, lambda _: None)\nself._on_stored(batches, None)",
        ),
        kinds=("kill-leader", "kill-two", "outage", "isolate"),
        seeds=(6,),
    ),
    "early-with-its-neighbour": Mutation(
        "an entry that must wait for the disk is applied with an early entry after it",
        SourceEdit(
            _SPECULATIVE_APPLY_TARGET + "_last_contiguous_index",
            "return index",
            "return self._log.last_index",
        ),
        simulator="scene",
    ),
    "early-without-majority": Mutation(
        "a leader applies an early entry that no follower has",
        SourceEdit(
            _SPECULATIVE_APPLY_TARGET + "advance_speculative_index",
            "followers[peer].memory_acked_index",
            "self._log.last_index",
        ),
        simulator="scene",
    ),
    "early-not-undone": Mutation(
        "a member keeps the effect of an early entry that a new leader has replaced",
        SourceEdit(
            _RAFT_MEMBER_TARGET + "process_pending_work",
            "self._roll_back()",
            "self.log.finish_rollback()",
        ),
        simulator="scene",
    ),
    "stale-reads": Mutation(
        "a passive declare does not wait for a barrier",
        SourceEdit(
            "leveret.catalog.catalog:Catalog.barrier",
            "if self._is_barrier_in_flight:",
            "return\nif self._is_barrier_in_flight:",
        ),
        simulator="scene",
    ),
    "settled-beside-the-log": Mutation(
        "acknowledgements are not submitted to the log",
        SourceEdit(
            _ENQUEUE_BATCHER_TARGET + "submit_acks", "self._log.submit(", "(lambda *_, **__: None)("
        ),
        kinds=("kill-leader",),
        seeds=(0,),
    ),
    "settled-with-a-lost-node": Mutation(
        "what a lost node said to be settling stays so",
        SourceEdit(
            "leveret.broker.queues.leader.queue_leader:QueueLeader.forget_node",
            "self.messages.on_node_lost(node)",
            "pass",
        ),
        simulator="scene",
    ),
    "no-recovery": Mutation(
        "a new leader delivers before the nodes have reported what their consumers have",
        SourceEdit(
            _QUEUES_PACKAGE + "queue:QueueActor._recovery_nodes", "not self._log.is_durable", "True"
        ),
        kinds=PLANNED_WORK,
        seeds=(0, 1, 2),
    ),
    "report-before-acks": Mutation(
        "a node reports to a new leader before its consumers are attached and its acks are stored",
        SourceEdit(
            _QUEUES_PACKAGE + "recovery:RecoveryReporter.send_report_if_ready",
            "actor_state.may_have_held_messages",
            "False",
        ),
        SourceEdit(
            _QUEUES_PACKAGE + "recovery:LeaderRecovery.is_complete",
            "return self._is_flushed",
            "return not self.awaited_nodes",
        ),
        kinds=PLANNED_WORK,
        seeds=(0, 1, 2),
    ),
    "held-not-reported": Mutation(
        "a consumer is attached to a new leader without the messages that it holds",
        SourceEdit(
            "leveret.broker.channels.delivery_handler:DeliveryHandler.on_leader_changed",
            "self.sequences_held_by(consumer)",
            "[]",
        ),
        kinds=PLANNED_WORK,
        seeds=(3,),
    ),
    "hanging-disk-leads": Mutation(
        "a node whose disk hangs keeps its leaders",
        SourceEdit(_LEADER_BALANCER_TARGET + "tick", "self._yield_to_faster_node(group)", "pass"),
        kinds=("hanging-disk",),
        seeds=(1,),
    ),
    "slow-disks-swap-leaders": Mutation(
        "a node with a slow disk gives its leaders to nodes that are just as slow",
        SourceEdit(
            _LEADER_BALANCER_TARGET + "_yield_to_faster_node", "self._disk.is_faster_on", "None"
        ),
        kinds=("all-disks-slow",),
        seeds=(1,),
    ),
    "no-relay": Mutation(
        "nobody relays a broken link",
        SourceEdit("leveret.transport.relay:TunnelManager.relays_to", "links.get(node)", "False"),
        kinds=("broken-link",),
        seeds=(1,),
    ),
    "one-way-unnoticed": Mutation(
        "a link counts as working as long as something arrives on it",
        SourceEdit(
            "leveret.transport.link:Link.tick",
            "self._ticks_without_new_ack += self._has_stale_ack",
            "pass",
        ),
        kinds=("broken-link",),
        seeds=(1,),
    ),
    "mark-ignored": Mutation(
        "a new leader takes everything for never delivered",
        SourceEdit(
            _MESSAGE_TRACKER_TARGET + "__init__",
            "self._maybe_delivered_below = min(state.delivery_watermark, state.next_sequence)",
            "self._maybe_delivered_below = 0",
        ),
        kinds=("kill-leader", "pause-leader", "stop"),
        seeds=(1,),
    ),
    "delivered-beyond-the-mark": Mutation(
        "messages are delivered before the mark covers them",
        SourceEdit(
            _MESSAGE_TRACKER_TARGET + "iter_deliverable",
            "self._advance_cursor(sequence)",
            "yield Delivery(sequence, location, redelivered=False)\ncontinue",
        ),
        SourceEdit(
            _MESSAGE_TRACKER_TARGET + "take_fresh_batch",
            "state.next_sequence, state.delivery_watermark)",
            "state.next_sequence)",
        ),
        simulator="scene",
    ),
    "given-back-unmarked": Mutation(
        "a message that comes back is not marked",
        SourceEdit(
            _MESSAGE_TRACKER_TARGET + "_add_to_returned",
            "self._returned[sequence] = delivered or sequence < self._maybe_delivered_below",
            "self._returned[sequence] = False",
        ),
        kinds=("no-clients", "kill"),
        seeds=(0,),
    ),
    "left-as-if-unseen": Mutation(
        "a channel that closes says that its client has seen nothing",
        SourceEdit(
            "leveret.broker.channels.ack_handler:AckHandler.requeue_all",
            "held.get(consumer, ())",
            "()",
        ),
        kinds=("no-clients", "kill"),
        seeds=(0,),
    ),
    "reader-skips-one": Mutation(
        "a new leader has the readers of a stream go on one offset too late",
        SourceEdit(
            _STREAM_LEADER_TARGET + "_resolve_start", "found = sequence", "found = sequence + 1"
        ),
        kinds=_LEADER_CHANGE_FAULTS,
        seeds=(8,),
    ),
    "reader-holds-nothing": Mutation(
        "a new leader takes a reader for one with all its room",
        SourceEdit(
            _STREAM_LEADER_TARGET + "_attach_reader",
            "reader.held_messages.update(dict.fromkeys(message.held, 0))",
            "pass",
        ),
        simulator="scene",
    ),
    "limit-takes-one-more": Mutation(
        "a stream's limit ends one message more than it must",
        SourceEdit(
            _STREAM_LEADER_TARGET + "_first_within_max_bytes",
            "keep_from = sequence",
            "keep_from = sequence + 1",
        ),
        simulator="scene",
    ),
    "released-is-removed": Mutation(
        "a queue removes a message that a consumer of AMQP 1.0 has released",
        SourceEdit(
            "leveret.protocols.amqp10.outcomes:parse_outcome",
            "return RELEASED",
            'return Outcome("ack")',
        ),
        simulator="amqp10",
        seeds=(4, 6),
    ),
    "always-first-acquirer": Mutation(
        "a redelivery in AMQP 1.0 says that nobody has acquired the message before",
        SourceEdit(
            "leveret.protocols.amqp10.messages:convert_to_amqp10",
            "may_be_redelivered = redelivered or",
            "may_be_redelivered =",
        ),
        simulator="amqp10",
        seeds=(4, 6),
    ),
    "duplicates-stay-in-a-chunk": Mutation(
        "a chunk that begins with duplicates is stored as a whole",
        SourceEdit(
            _REPLICATED_PACKAGE + "stream_commands:apply_append",
            "if duplicate_count:",
            "if duplicate_count < 0:",
        ),
        seeds=(7, 1),
    ),
    "stored-offsets-forgotten": Mutation(
        "a snapshot has no stored offsets",
        SourceEdit(
            _REPLICATED_PACKAGE + "stream_state:StreamState.to_wire", "self.offsets.items()", ""
        ),
        seeds=(7, 1),
    ),
    "key-index-forgotten": Mutation(
        "a snapshot has no entries of the key index",
        SourceEdit(_REPLICATED_PACKAGE + "key_index:KeyIndex.from_wire", "in buckets}", "in ()}"),
        seeds=(23, 19),
    ),
    "hash-taken-for-key": Mutation(
        "deleting a key also deletes other keys with the same hash",
        SourceEdit(
            _QUEUES_PACKAGE + "leader.key_indexer:KeyIndexer._index_message",
            " and candidate.key == message.key",
            "",
        ),
        seeds=(23, 19),
    ),
    "group-ignores-held": Mutation(
        "a new leader doesn't count the messages that consumers hold toward their group's limit",
        SourceEdit(_GROUP_SCHEDULER_TARGET + "scan", "self._occupy(group, sequence)", "pass"),
        kinds=_LEADER_CHANGE_FAULTS,
        seeds=(282,),
    ),
    "group-passes-retry": Mutation(
        "an ordered group continues while its message waits for a retry",
        SourceEdit(_GROUP_SCHEDULER_TARGET + "_blocks_while_delayed", "limit == 1", "limit == 0"),
        seeds=(280, 294),
    ),
    "groups-forgotten": Mutation(
        "a snapshot doesn't say that a header has turned message groups on",
        SourceEdit(
            _REPLICATED_PACKAGE + "state:QueueState.from_wire",
            "len(wire) > _PAUSED_GROUPS_POSITION",
            "False",
        ),
        simulator="scene",
    ),
    "dead-consumer-stays-active": Mutation(
        "the single active consumer of a failed node stays in its group",
        SourceEdit(
            "leveret.protocols.stream.hub:StreamHub._evict_absent_members",
            "if absent_member in previously_absent:",
            "if absent_member is previously_absent:",
        ),
        seeds=(1, 18),
    ),
    "numbers-forgotten": Mutation(
        "a snapshot has no numbers of publishers",
        SourceEdit(
            "leveret.broker.queues.replicated.state:QueueState.from_wire",
            "if publishers is not None:",
            "if False:",
        ),
        kinds=("kill", "outage", "stop", "reset"),
        seeds=(8,),
    ),
    "removed-too-early": Mutation(
        "a node is removed, and so stops, while groups still count on it",
        SourceEdit(
            "leveret.management.operations.cluster.membership:_removal_progress",
            "if votes.is_led and votes.is_settled and node.id not in votes.voters:",
            "if votes:",
        ),
        kinds=("remove",),
        seeds=(3,),
    ),
    "format-without-the-absent": Mutation(
        "a later format is agreed on while a member is down that may not know it",
        SourceEdit(
            "leveret.node.members.upgrades:FormatUpgrader._propose_if_supported",
            "if identity is None:",
            "if identity is None:\n    continue\nif identity is None:",
        ),
        kinds=("kill", "stop", "isolate"),
        seeds=(17,),
    ),
    "format-that-one-knows": Mutation(
        "a later format is agreed on as soon as one member knows it",
        SourceEdit(
            "leveret.node.members.upgrades:FormatUpgrader._propose_if_supported",
            "newest = min(",
            "newest = max(",
        ),
        kinds=("kill",),
        seeds=(0,),
    ),
    "command-before-its-format": Mutation(
        "a new command is used before all members know it",
        SourceEdit(
            "leveret.node.members.placement:ReplicaPlacer._register_location",
            "model.format >= NON_MEMBERS_FIRST_FORMAT",
            "True",
        ),
        kinds=("kill",),
        seeds=(0,),
    ),
    "rests-on-a-silent-node": Mutation(
        "groups rest although the node that beats for their leaders has fallen silent",
        SourceEdit(
            _COALESCED_HEARTBEATS_TARGET + "tick",
            "now_s - link.last_contact_s >= self._silence_timeout_s",
            "False",
        ),
        simulator="scene",
    ),
    "counted-in-another-term": Mutation(
        "a leader that rests counts a follower that has gone on to another term",
        SourceEdit(
            _COALESCED_HEARTBEATS_TARGET + "withdraw_stale_claims",
            "link.sent_claims[group] != term",
            "False",
        ),
        simulator="scene",
    ),
    "counted-before-it-is-there": Mutation(
        "a new copy votes, and an old one goes, before the new one has the data",
        SourceEdit(
            "leveret.consensus.group.reconciler:MembershipReconciler._is_caught_up",
            "if not engine.is_connected(learner) or match < engine.configuration_index:",
            "if engine.is_connected(learner):\n    return True\nif match:",
        ),
        kinds=PLACED,
        seeds=(1,),
    ),
    "copies-on-one-machine": Mutation(
        "copies are placed without a look at the machines",
        SourceEdit(
            "leveret.catalog.placement:_PlacementPlan.colocation_cost",
            "shared.append(len(known_domains) - len(set(known_domains)))",
            "shared.append(0)",
        ),
        kinds=PLACED,
        seeds=(3,),
    ),
    "old-copy-goes-first": Mutation(
        "a copy that is to move is given up before its successor is there",
        SourceEdit(
            "leveret.consensus.membership:desired_voters",
            "if not wanted <= current.voters.keys():",
            "if not wanted & current.voters.keys():",
        ),
        kinds=PLACED,
        seeds=(1,),
    ),
}


class StaleEditError(Exception):
    """An edit's old text no longer matches the source, so the edit must be updated."""


def mutated(name: str) -> AbstractContextManager[None]:
    """Return a context manager that plants the bug `name` in the code for its duration.

    If `name` is empty, the context manager does nothing.
    """
    return source_edits_applied(MUTATIONS[name].edits if name else ())


@contextmanager
def source_edits_applied(edits: Iterable[SourceEdit]) -> Iterator[None]:
    """Apply `edits` to Leveret's code for the duration of the block.

    Raises `StaleEditError` if an edit no longer matches.
    """
    originals: list[tuple[FunctionType, CodeType]] = []
    try:
        for edit in edits:
            function = find_function(edit)
            originals.append((function, function.__code__))
            _apply_edit(function, edit)
        # Several edits of one function are applied in order, each to the result of the last.
        yield
    finally:
        for function, code in reversed(originals):
            function.__code__ = code
            _edited_sources.pop(function, None)


_edited_sources: dict[FunctionType, str] = {}
"""The current source text of each edited function."""


def find_function(edit: SourceEdit) -> FunctionType:
    """Return the function that `edit` changes."""
    module, _, path = edit.target.partition(":")
    found: object = import_module(module)
    for name in path.split("."):
        found = vars(found)[name]
    if isinstance(found, classmethod):
        found = found.__func__
    assert isinstance(found, FunctionType), edit.target
    return found


def _apply_edit(function: FunctionType, edit: SourceEdit) -> None:
    """Edit a function's source, compile it, and replace the function's code."""
    text = _edited_sources.get(function) or textwrap.dedent(inspect.getsource(function))
    lines = [line for line in text.splitlines() if edit.old in line]
    if len(lines) != 1:
        raise StaleEditError(f"{edit.target} has {len(lines)} lines with {edit.old!r}")
    indent = lines[0][: len(lines[0]) - len(lines[0].lstrip())]
    new = edit.new.replace("\n", "\n" + indent)
    text = _edited_sources[function] = text.replace(edit.old, new)
    # Compile the function inside a class of the original name, so that private names are mangled
    # the same way.
    owner, _, name = function.__qualname__.rpartition(".")
    head = f"from __future__ import annotations\nclass {owner or '_Module'}:\n"
    namespace = dict(vars(sys.modules[function.__module__]))
    exec(compile(head + textwrap.indent(text, "    "), edit.target, "exec"), namespace)  # noqa: S102 - our own text
    compiled = vars(namespace[owner or "_Module"])[
        name if name in vars(namespace[owner or "_Module"]) else f"_{owner}{name}"
    ]
    if isinstance(compiled, classmethod):
        compiled = compiled.__func__
    function.__code__ = compiled.__code__
