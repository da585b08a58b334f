"""How nodes ask each other for whole copies of entries and snapshots.

This runs beside Raft and needs no leader, so replicas that are all damaged can repair each other.
An entry is identified by its index and term. If the term is lost, too, another entry must prove it:
both nodes know that the index is committed, or both have the same later entry (the *anchor*), so
that their logs are equal up to there.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Annotated, Final, NamedTuple, Protocol

import trio
from msgspec import Meta, ValidationError, convert

from leveret.consensus.entries import is_entry
from leveret.consensus.membership import Configuration
from leveret.consensus.messages import FETCH_MAX, FetchState, Number, StatePart
from leveret.consensus.snapshots.installs import PART_BYTES_MAX
from leveret.storage import DamagedEntry, GroupLog
from leveret.transport import NodeId, Peers

log = logging.getLogger(__name__)

CHANNEL: Final = "repair"
FORMAT: Final = 5
"""Older programs ignore the channel."""
ANSWER_WITHIN_S: Final = 5.0


class Request(NamedTuple):
    """Asks for the state of a replica, and for copies.

    wanted: indexes, with their terms if these are known.
    commit_index, snapshot_index: the asker's. Up to its snapshot, it needs only live entries.
    anchor: index and term of an entry at or after the wanted ones.
    """

    group: Number
    wanted: Annotated[tuple[tuple[Number, Number | None], ...], Meta(max_length=FETCH_MAX)] = ()
    commit_index: Number = 0
    snapshot_index: Number = 0
    anchor: tuple[Number, Number] | None = None
    state: FetchState | None = None


class Response(NamedTuple):
    """The state of a replica, and the first of the wanted entries that it has.

    is_consistent: its log is whole from its snapshot on, so `last` and the members are true.
    last: term and index of its last entry, in the order in which Raft compares logs.
    entries: index, term and command. damaged: wanted entries that it has, but can't read.
    """

    is_consistent: bool
    term: Number
    first_index: Number
    last: tuple[Number, Number]
    snapshot_index: Number
    voters: tuple[NodeId, ...] = ()
    learners: tuple[NodeId, ...] = ()
    entries: tuple[tuple[Number, Number, bytes], ...] = ()
    damaged: tuple[Number, ...] = ()
    state: StatePart | None = None


class Replica(Protocol):
    """A group on this node, while it runs or while it is recovered."""

    @property
    def log(self) -> GroupLog: ...
    @property
    def is_consistent(self) -> bool: ...
    @property
    def snapshot_index(self) -> int: ...
    @property
    def members(self) -> Configuration: ...
    def lend_state(self, request: FetchState) -> StatePart | None: ...


def respond(replica: Replica, request: Request) -> Response:
    """Return a replica's answer."""
    group_log, entries, damaged = replica.log, [], []
    size = 0
    for index, term in request.wanted:
        if not _may_be(group_log, index, term, request):
            continue
        with suppress(DamagedEntry):
            command = group_log.command_at(index, is_passing=True)
        if index in group_log.damaged:
            damaged.append(index)
            continue
        entries.append((index, group_log.term_at(index), command))
        size += len(command)
        if size >= PART_BYTES_MAX:
            break
    last, members = group_log.last_index, replica.members
    return Response(
        replica.is_consistent,
        group_log.term,
        group_log.first_index,
        (group_log.known_term(last) or 0, last),
        replica.snapshot_index,
        tuple(members.voters),
        tuple(members.learners),
        tuple(entries),
        tuple(damaged),
        None if request.state is None else replica.lend_state(request.state),
    )


def _may_be(group_log: GroupLog, index: int, term: int | None, request: Request) -> bool:
    """Whether this log's entry is the wanted one, or is damaged and could have been."""
    known = group_log.known_term(index)
    if known is None:
        return index in group_log.damaged
    if term is not None:
        return known == term
    # Below its start, a log may still have a dead entry that a later leader had replaced.
    if index < group_log.first_index and index > request.snapshot_index:
        return False
    if index <= min(request.commit_index, group_log.commit_index):
        return True
    anchor = request.anchor
    return (
        anchor is not None
        and group_log.first_index <= index <= anchor[0]
        and group_log.known_term(anchor[0]) == anchor[1]
    )


class RepairLinks:
    """Answers the requests of other nodes, and sends those of this one.

    peers: None for a node that has no links, and gets no answers.
    replicas: by group; a group that isn't there has no data on this node.
    """

    def __init__(self, peers: Peers | None, replicas: Mapping[int, Replica]) -> None:
        self._peers = peers
        self._replicas = replicas
        self._numbers = count(1)
        self._waiting: dict[int, trio.MemorySendChannel[tuple[NodeId, Response | None]]] = {}
        if peers is not None:
            peers.on_message(CHANNEL, partial(self._receive, peers))

    @property
    def outdated(self) -> list[NodeId]:
        """The linked nodes whose programs can't answer."""
        peers = self._peers
        identities = () if peers is None else map(peers.identity, sorted(peers.linked))
        return [one.node for one in identities if one and one.newest_format < FORMAT]

    async def ask(
        self,
        request: Request,
        nodes: Collection[NodeId] | None = None,
        *,
        is_enough: Callable[[Response], bool] = lambda _: False,
    ) -> dict[NodeId, Response]:
        """Ask some nodes, or all; return when all have answered, one is enough, or time is up."""
        number, peers = next(self._numbers), self._peers
        answers: dict[NodeId, Response] = {}
        if peers is None:
            return answers
        asked = set(peers.linked if nodes is None else nodes).difference(self.outdated)
        self._waiting[number], arrived = trio.open_memory_channel(len(asked))
        try:
            payload = "request", number, request
            asked = {node for node in sorted(asked) if peers.send(node, CHANNEL, payload)}
            with trio.move_on_after(ANSWER_WITHIN_S):
                await trio.lowlevel.checkpoint()
                while asked := asked & peers.linked:
                    with trio.move_on_after(ANSWER_WITHIN_S / 50):
                        node, response = await arrived.receive()
                        asked.discard(node)
                        if response is not None:
                            answers[node] = response
                            if is_enough(response):
                                break
        finally:
            del self._waiting[number]
        return answers

    async def fetch(
        self, group_log: GroupLog, request: Request, nodes: Collection[NodeId] | None = None
    ) -> tuple[int, dict[NodeId, Response]]:
        """Repair the wanted entries that others have; return how many, and the last answers."""
        repaired = 0
        while True:
            answers = await self.ask(request, nodes, is_enough=lambda one: bool(one.entries))
            before = len(group_log.damaged)
            for index, term, command in (e for one in answers.values() for e in one.entries):
                if (index, group_log.damaged.get(index, -1)) in request.wanted:
                    group_log.repair(command, index, term)
            repaired += before - len(group_log.damaged)
            wanted = tuple(one for one in request.wanted if one[0] in group_log.damaged)
            if not wanted or wanted == request.wanted:
                return repaired, answers
            request = request._replace(wanted=wanted)

    def _receive(self, peers: Peers, sender: NodeId, payload: object) -> None:
        try:
            match payload:
                case ("request", int(number), fields):
                    request = convert(fields, Request)
                    response = None if peers.congested(sender) else self._answer(request)
                    peers.send(sender, CHANNEL, ("response", number, response))
                case ("response", int(number), fields) if number in self._waiting:
                    response = None if fields is None else _response(fields)
                    with suppress(trio.WouldBlock):
                        self._waiting[number].send_nowait((sender, response))
        except ValidationError as error:
            log.warning(
                "ignored a message from another node, because it is malformed; please report this",
                extra={"peer": sender, "error": str(error)},
            )

    def _answer(self, request: Request) -> Response:
        replica = self._replicas.get(request.group)
        if replica is None:
            return Response(True, 0, 1, (0, 0), 0)
        return respond(replica, request)


def _response(fields: object) -> Response:
    response = convert(fields, Response, builtin_types=(bytes,))
    if not all(is_entry(command) for _, _, command in response.entries):
        raise ValidationError("a log entry has a malformed command")
    return response
