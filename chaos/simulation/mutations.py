"""Known mistakes, planted into the product one at a time, for the simulation to find.

Each is what somebody could write: a missing sync, a vote that is forgotten, a mark that nobody
looks at. A simulation that does not find them would not find the real ones, so the share that it
finds says what it is worth. A mistake is an edit of the source text of a function, which is then
compiled and put in its place; so a change of the product that an edit does not fit any more is
noticed at once.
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

from chaos.simulation.faults import KINDS
from chaos.simulation.placements import KINDS as PLACED
from chaos.simulation.planned_work import KINDS as PLANNED_WORK


@dataclass(frozen=True)
class Edit:
    """One replacement in the source of one function.

    place: module:function or module:Class.method.
    old: must stand in it, once.
    """

    place: str
    old: str
    new: str


class Mutation:
    """A mistake.

    kinds: the faults that it takes; with all of them it is found too, but later.
    simulator: which one finds it: "nodes"; "amqp10", the same with clients of AMQP 1.0;
        "engines" (`chaos.simulation.raft`), which runs four
        times as much of consensus in the same time and nothing else; or "scene", where it takes
        so many coincidences that a test of its own plays them.
    seeds: some that find it, the quickest first.
    """

    def __init__(
        self,
        text: str,
        *edits: Edit,
        simulator: str = "nodes",
        kinds: tuple[str, ...] = KINDS,
        seeds: tuple[int, ...] = (),
    ) -> None:
        self.text, self.edits = text, edits
        self.simulator, self.kinds, self.seeds = simulator, kinds, seeds


_CORE: Final = "pysyncobj.syncobj:SyncObj."
_GUARD: Final = "leveret.consensus.raft.guard:Guard."
_EARLY: Final = "leveret.consensus.raft.early:Early."
_JOURNAL: Final = "leveret.consensus.raft.core:CoreJournal."
_MEMBER: Final = "leveret.consensus.group.member:Member."
_LEADERSHIP: Final = "leveret.consensus.replicas.leadership:Leadership."
_VOUCHING: Final = "leveret.consensus.raft.vouching:Vouching."
_SESSIONS: Final = "leveret.consensus.state.sessions:"
_QUEUES: Final = "leveret.broker.queues."
_TRACKER: Final = "leveret.broker.queues.leader.tracker:MessageTracker."
_INTAKE: Final = "leveret.broker.queues.intake:Intake."
_STREAM: Final = "leveret.broker.queues.leader.stream_lead:StreamLead."
_REPLICATED: Final = "leveret.broker.queues.replicated."
_STORAGE: Final = "leveret.storage."
_REPAIR: Final = "leveret.consensus.repair."
_LEADERS: Final = ("kill-leader", "pause-leader", "stop", "isolate", "reset")
"""Faults after which another node leads."""

MUTATIONS: Final[dict[str, Mutation]] = {
    "no-sync": Mutation(
        "the journal promises without a sync",
        Edit(_STORAGE + "segments:Tail.sync", "await self._file.sync()", "pass"),
        kinds=("outage", "power", "kill"),
        seeds=(1,),
    ),
    "vote-forgotten": Mutation(
        "a vote is not written to disk, the term is",
        Edit(
            _JOURNAL + "setCurrentTerm",
            "self._log.save_vote(term, votedForNodeId)",
            "self._log.save_vote(term, None)",
        ),
        simulator="scene",
    ),
    "promise-before-durable": Mutation(
        "votes and acknowledgements leave before they are durable",
        Edit(_GUARD + "take", "while held and held[0][0] <= durable:", "while held:"),
        simulator="scene",
    ),
    "leader-counts-early": Mutation(
        "a leader counts itself before its own log is durable",
        Edit(_JOURNAL + "_committable", "self._log.durable_index", "self._log.last_index"),
        Edit(
            "leveret.consensus.raft.engine:Engine.became_durable",
            "commit < self._log.durable_index",
            "commit < self._log.last_index",
        ),
        simulator="scene",
    ),
    "old-term-committed": Mutation(
        "a leader commits an entry of an earlier term by counting",
        Edit(
            _CORE + "_onTick", "if commitTerm != self.__raftCurrentTerm:", "if commitTerm is None:"
        ),
        simulator="scene",
    ),
    "voter-compares-nothing": Mutation(
        "a vote goes to a candidate whose log is behind",
        Edit(
            _CORE + "_SyncObj__onMessageReceived",
            "lastLogIdx < self.__getCurrentLogIndex()",
            "lastLogIdx is None",
        ),
        Edit(
            _CORE + "_SyncObj__onMessageReceived",
            "if lastLogTerm < self.__getCurrentLogTerm():",
            "if lastLogTerm is None:",
        ),
        Edit(_GUARD + "_receive_pre_vote_request", "and theirs >= ours", ""),
        simulator="engines",
        seeds=(5,),
    ),
    "two-votes": Mutation(
        "a node votes again in a term",
        Edit(
            _CORE + "_SyncObj__onMessageReceived",
            "if self.__votedForNodeId is not None:",
            "if self.__selfNode is None:",
        ),
        Edit(
            _STORAGE + "log:GroupLog.save_vote",
            "or (term == self.term and self.voted_for is not None)",
            "",
        ),
        simulator="engines",
        seeds=(4,),
    ),
    "appended-anywhere": Mutation(
        "a follower does not compare what comes before an append",
        Edit(
            _CORE + "_SyncObj__onMessageReceived",
            "if prevEntries[0][2] != prevLogTerm:",
            "if prevEntries[0] is None:",
        ),
        simulator="engines",
        seeds=(0,),
    ),
    "torn-flush-accepted": Mutation(
        "recovery takes the whole part of a torn flush",
        Edit(
            _STORAGE + "reader:SegmentReader._whole_flushes",
            "if offset != end:",
            "if not records and offset != end:",
        ),
        simulator="scene",
    ),
    "damage-taken-for-torn": Mutation(
        "a damaged last flush is cut off like a torn one",
        Edit(
            _STORAGE + "reader:SegmentReader._end_of_complete_flush",
            "None if self._lacks_sector(start, stop) else stop",
            "None",
        ),
        simulator="scene",
    ),
    "incomplete-journal-votes": Mutation(
        "a node whose journal has lost its end takes part without asking all other voters",
        Edit(
            _REPAIR + "recovery:GroupRecovery._catch_up",
            "if not voters or not voters <= answers.keys():",
            "if not answers:",
        ),
        simulator="scene",
    ),
    "repaired-with-nothing": Mutation(
        "a repair gets an empty entry in place of the damaged one",
        Edit(
            _REPAIR + "protocol:respond", "term_at(index), command)", "term_at(index), bytes([1]))"
        ),
        kinds=("garble",),
        seeds=(1,),
    ),
    "repair-not-stored": Mutation(
        "a repaired entry isn't written to the journal",
        Edit(_STORAGE + "log:GroupLog.repair", "self._buffer(record)", "pass"),
        kinds=("garble", "ruin"),
        seeds=(0,),
    ),
    "lost-end-not-copied": Mutation(
        "a node whose journal has lost its end doesn't copy the most up-to-date log",
        Edit(_REPAIR + "recovery:GroupRecovery._catch_up", "and source != self._node", "and False"),
        simulator="scene",
    ),
    "failed-sync-trusted": Mutation(
        "what a failed sync lost is taken for durable after a restart",
        Edit(
            _STORAGE + "recovery:_cut_tail",
            "file.write_again(reader.durable, bytes(reader.data[reader.durable : reader.end]))",
            "pass",
        ),
        simulator="scene",
    ),
    "snapshot-forgets-sessions": Mutation(
        "a snapshot has no table of sessions",
        Edit(
            "leveret.consensus.state.manifest:Manifest.encode",
            "self.sessions.encode()",
            "SessionTable().encode()",
        ),
        kinds=("kill", "kill-leader", "reset", "stop"),
        seeds=(1,),
    ),
    "snapshot-forgets-mark": Mutation(
        "a snapshot has no marks of redelivery",
        Edit(
            "leveret.broker.queues.replicated.state:QueueState.from_wire",
            'state.mark = cast("int", mark)',
            "del mark",
        ),
        simulator="scene",
    ),
    "trimmed-too-early": Mutation(
        "the log is trimmed before a snapshot covers it",
        Edit(
            _MEMBER + "trim",
            "min(self.retention.index - 1, self.engine.safe_index)",
            "self.engine.applied_index - 1",
        ),
        simulator="scene",
    ),
    "repeats-admitted": Mutation(
        "a batch that was sent again is applied again",
        Edit(
            _SESSIONS + "SessionTable.admit",
            "if batch.boot < boot or batch.sequence != last + 1:",
            "if batch.boot < boot or batch.sequence > last + 1:",
        ),
        Edit(
            _SESSIONS + "Intake.offer",
            "if batch.sequence != expected:",
            "if batch.sequence > expected:",
        ),
        kinds=("reset", "kill-leader", "isolate", "pause-leader"),
        seeds=(2,),
    ),
    "not-sent-again": Mutation(
        "what was lost on the way to a leader is not sent again",
        Edit(
            _SESSIONS + "Outbox.rewind",
            "self._sent = max(sequence - 1, self._last_sequence - len(self._pending))",
            "return",
        ),
        kinds=("reset", "kill-leader", "isolate", "forget"),
        seeds=(0,),
    ),
    "confirmed-before-commit": Mutation(
        "a publish is confirmed when it is submitted",
        Edit(
            _INTAKE + "_submit_runs",
            "self._log.submit(command, stored, durability)",
            "self._log.submit(command, lambda _: None)\nself._stored(runs, None)",
        ),
        kinds=("kill-leader", "kill-two", "outage", "isolate"),
        seeds=(6,),
    ),
    "early-with-its-neighbour": Mutation(
        "an entry that must wait for the disk is applied with an early entry after it",
        Edit(_EARLY + "_last_in_row", "return index", "return self._log.last_index"),
        simulator="scene",
    ),
    "early-without-majority": Mutation(
        "a leader applies an early entry that no follower has",
        Edit(_EARLY + "decide", "followers[peer].held_index", "self._log.last_index"),
        simulator="scene",
    ),
    "early-not-undone": Mutation(
        "a member keeps the effect of an early entry that a new leader has replaced",
        Edit(_MEMBER + "work", "self._take_back()", "self.log.begin_again()"),
        simulator="scene",
    ),
    "stale-reads": Mutation(
        "a passive declare does not wait for a barrier",
        Edit(
            "leveret.catalog.catalog:Catalog.barrier",
            "if self._is_barrier_under_way:",
            "return\nif self._is_barrier_under_way:",
        ),
        simulator="scene",
    ),
    "settled-beside-the-log": Mutation(
        "acknowledgements are not submitted to the log",
        Edit(_INTAKE + "submit_settled", "self._log.submit(", "(lambda *_, **__: None)("),
        kinds=("kill-leader",),
        seeds=(0,),
    ),
    "settled-with-a-lost-node": Mutation(
        "what a lost node said to be settling stays so",
        Edit(
            "leveret.broker.queues.leader.lead:Lead.forget_node",
            "self.messages.lose_node(node)",
            "pass",
        ),
        simulator="scene",
    ),
    "no-recovery": Mutation(
        "a new leader delivers before the nodes have reported what their consumers have",
        Edit(_QUEUES + "queue:QueueActor._nodes_to_ask", "not self._log.is_durable", "True"),
        kinds=PLANNED_WORK,
        seeds=(0, 1, 2),
    ),
    "report-before-acks": Mutation(
        "a node reports to a new leader before its consumers are attached and its acks are stored",
        Edit(_QUEUES + "recovery:Reporter.report", "desk.was_used", "False"),
        Edit(
            _QUEUES + "recovery:Recovery.is_complete",
            "return self._is_flushed",
            "return not self.awaited",
        ),
        kinds=PLANNED_WORK,
        seeds=(0, 1, 2),
    ),
    "held-not-reported": Mutation(
        "a consumer is attached to a new leader without the messages that it holds",
        Edit(
            "leveret.broker.channels.consuming:Consuming.leader_changed",
            "self.held_by(consumer)",
            "[]",
        ),
        kinds=PLANNED_WORK,
        seeds=(3,),
    ),
    "hanging-disk-leads": Mutation(
        "a node whose disk hangs keeps its leaders",
        Edit(_LEADERSHIP + "tick", "self._give_up(group)", "pass"),
        kinds=("hanging-disk",),
        seeds=(1,),
    ),
    "slow-disks-swap-leaders": Mutation(
        "a node with a slow disk gives its leaders to nodes that are just as slow",
        Edit(_LEADERSHIP + "_give_up", "self._disk.is_faster_on", "None"),
        kinds=("all-disks-slow",),
        seeds=(1,),
    ),
    "no-relay": Mutation(
        "nobody relays a broken link",
        Edit("leveret.transport.relay:Relays.to", "links.get(node)", "False"),
        kinds=("broken-link",),
        seeds=(1,),
    ),
    "one-way-unnoticed": Mutation(
        "a link counts as working as long as something arrives on it",
        Edit(
            "leveret.transport.link:Link.tick", "self._stale_ticks += self._has_stale_ack", "pass"
        ),
        kinds=("broken-link",),
        seeds=(1,),
    ),
    "mark-ignored": Mutation(
        "a new leader takes everything for never delivered",
        Edit(
            _TRACKER + "__init__",
            "self._suspect_below = min(state.mark, state.next)",
            "self._suspect_below = 0",
        ),
        kinds=("kill-leader", "pause-leader", "stop"),
        seeds=(1,),
    ),
    "delivered-beyond-the-mark": Mutation(
        "messages are delivered before the mark covers them",
        Edit(
            _TRACKER + "deliverable",
            "self._pass_to(sequence)",
            "yield Delivery(sequence, location, redelivered=False)\ncontinue",
        ),
        Edit(_TRACKER + "take_fresh", "state.next, state.mark)", "state.next)"),
        simulator="scene",
    ),
    "given-back-unmarked": Mutation(
        "a message that comes back is not marked",
        Edit(
            _TRACKER + "_file",
            "self._returned[sequence] = delivered or sequence < self._suspect_below",
            "self._returned[sequence] = False",
        ),
        kinds=("no-clients", "kill"),
        seeds=(0,),
    ),
    "left-as-if-unseen": Mutation(
        "a channel that closes says that its client has seen nothing",
        Edit(
            "leveret.broker.channels.settling:Settling.return_all", "held.get(consumer, ())", "()"
        ),
        kinds=("no-clients", "kill"),
        seeds=(1,),
    ),
    "reader-skips-one": Mutation(
        "a new leader has the readers of a stream go on one offset too late",
        Edit(_STREAM + "_resolve", "found = sequence", "found = sequence + 1"),
        kinds=_LEADERS,
        seeds=(8,),
    ),
    "reader-holds-nothing": Mutation(
        "a new leader takes a reader for one with all its room",
        Edit(_STREAM + "_follow", "reader.held.update(dict.fromkeys(said.held, 0))", "pass"),
        simulator="scene",
    ),
    "limit-takes-one-more": Mutation(
        "a stream's limit ends one message more than it must",
        Edit(_STREAM + "_behind_too_much", "behind = sequence", "behind = sequence + 1"),
        kinds=_LEADERS,
        seeds=(9,),
    ),
    "released-is-removed": Mutation(
        "a queue removes a message that a consumer of AMQP 1.0 has released",
        Edit(
            "leveret.protocols.amqp10.outcomes:outcome_of",
            "return RELEASED",
            'return Outcome("ack")',
        ),
        simulator="amqp10",
        seeds=(4, 6),
    ),
    "always-first-acquirer": Mutation(
        "a redelivery in AMQP 1.0 says that nobody has acquired the message before",
        Edit(
            "leveret.protocols.amqp10.messages:octets_of", "is_known = redelivered or", "is_known ="
        ),
        simulator="amqp10",
        seeds=(4, 6),
    ),
    "duplicates-stay-in-a-chunk": Mutation(
        "a chunk that begins with duplicates is stored as a whole",
        Edit(_REPLICATED + "stream_commands:apply_append", "if known:", "if known < 0:"),
        seeds=(7, 1),
    ),
    "stored-offsets-forgotten": Mutation(
        "a snapshot has no stored offsets",
        Edit(_REPLICATED + "stream_state:StreamState.to_wire", "self.offsets.items()", ""),
        seeds=(7, 1),
    ),
    "dead-consumer-stays-active": Mutation(
        "the single active consumer of a failed node stays in its group",
        Edit("leveret.protocols.stream.hub:Hub._evict", "if one in before:", "if one is before:"),
        seeds=(1, 18),
    ),
    "numbers-forgotten": Mutation(
        "a snapshot has no numbers of publishers",
        Edit(
            "leveret.broker.queues.replicated.state:QueueState.from_wire",
            "state.publishers = Publishers.from_wire",
            "del publishers  # ",
        ),
        kinds=("kill", "outage", "stop", "reset"),
        seeds=(8,),
    ),
    "removed-too-early": Mutation(
        "a node is removed, and so stops, while groups still count on it",
        Edit(
            "leveret.management.operations.cluster.membership:_still_needed",
            "if votes.is_led and votes.is_settled and node.id not in votes.voters:",
            "if votes:",
        ),
        kinds=("remove",),
        seeds=(3,),
    ),
    "format-without-the-absent": Mutation(
        "a later format is agreed on while a member is down that may not know it",
        Edit(
            "leveret.node.members.upgrades:Upgrades._look",
            "if they is None:",
            "if they is None:\n    continue\nif they is None:",
        ),
        kinds=("kill", "stop", "isolate"),
        seeds=(17,),
    ),
    "format-that-one-knows": Mutation(
        "a later format is agreed on as soon as one member knows it",
        Edit("leveret.node.members.upgrades:Upgrades._look", "newest = min(", "newest = max("),
        kinds=("kill",),
        seeds=(0,),
    ),
    "command-before-its-format": Mutation(
        "a new command is used before all members know it",
        Edit(
            "leveret.node.members.placing:Placing._tell_location",
            "if model.format >= FORMAT and ",
            "if ",
        ),
        kinds=("kill",),
        seeds=(0,),
    ),
    "rests-on-a-silent-node": Mutation(
        "groups rest although the node that beats for their leaders has fallen silent",
        Edit(_VOUCHING + "tick", "now_s - link.heard_s >= self._silent_s", "False"),
        simulator="scene",
    ),
    "counted-in-another-term": Mutation(
        "a leader that rests counts a follower that has gone on to another term",
        Edit(_VOUCHING + "take_back", "link.given[group] != term", "False"),
        simulator="scene",
    ),
    "counted-before-it-is-there": Mutation(
        "a new copy votes, and an old one goes, before the new one has the data",
        Edit(
            "leveret.consensus.group.steering:Steering._is_caught_up",
            "if not engine.is_linked(learner) or match < engine.configuration_index:",
            "if engine.is_linked(learner):\n    return True\nif match:",
        ),
        kinds=PLACED,
        seeds=(1,),
    ),
    "copies-on-one-machine": Mutation(
        "copies are placed without a look at the machines",
        Edit(
            "leveret.catalog.copies:_Plan.cost",
            "shared.append(len(named) - len(set(named)))",
            "shared.append(0)",
        ),
        kinds=PLACED,
        seeds=(3,),
    ),
    "old-copy-goes-first": Mutation(
        "a copy that is to move is given up before its successor is there",
        Edit(
            "leveret.consensus.membership:voting",
            "if not wanted <= now.voters.keys():",
            "if not wanted & now.voters.keys():",
        ),
        kinds=PLACED,
        seeds=(1,),
    ),
}


class DoesNotFit(Exception):
    """An edit's old text is not in the product any more; say it in its new words."""


def mutated(name: str) -> AbstractContextManager[None]:
    """Plant a mistake for the length of a context; none if the name is empty."""
    return edited(MUTATIONS[name].edits if name else ())


@contextmanager
def edited(edits: Iterable[Edit]) -> Iterator[None]:
    """Change the product's code for the length of a context.

    Raises:
        DoesNotFit: the product has changed there.
    """
    originals: list[tuple[FunctionType, CodeType]] = []
    try:
        for edit in edits:
            function = find(edit)
            originals.append((function, function.__code__))
            _compile(function, edit)
        # Several edits of one function are made one after the other, on the text so far.
        yield
    finally:
        for function, code in reversed(originals):
            function.__code__ = code
            _texts.pop(function, None)


_texts: dict[FunctionType, str] = {}
"""The source of functions that are edited now."""


def find(edit: Edit) -> FunctionType:
    """Return the function that an edit is for."""
    module, _, path = edit.place.partition(":")
    found: object = import_module(module)
    for name in path.split("."):
        found = vars(found)[name]
    if isinstance(found, classmethod):
        found = found.__func__
    assert isinstance(found, FunctionType), edit.place
    return found


def _compile(function: FunctionType, edit: Edit) -> None:
    """Give a function the code of its edited source."""
    text = _texts.get(function) or textwrap.dedent(inspect.getsource(function))
    lines = [line for line in text.splitlines() if edit.old in line]
    if len(lines) != 1:
        raise DoesNotFit(f"{edit.place} has {len(lines)} lines with {edit.old!r}")
    indent = lines[0][: len(lines[0]) - len(lines[0].lstrip())]
    new = edit.new.replace("\n", "\n" + indent)
    text = _texts[function] = text.replace(edit.old, new)
    # In a class of the same name, so that private names are found.
    owner, _, name = function.__qualname__.rpartition(".")
    head = f"from __future__ import annotations\nclass {owner or '_Module'}:\n"
    namespace = dict(vars(sys.modules[function.__module__]))
    exec(compile(head + textwrap.indent(text, "    "), edit.place, "exec"), namespace)  # noqa: S102 - our own text
    made = vars(namespace[owner or "_Module"])[
        name if name in vars(namespace[owner or "_Module"]) else f"_{owner}{name}"
    ]
    if isinstance(made, classmethod):
        made = made.__func__
    function.__code__ = made.__code__
