"""What members of one group say to each other, and the only way in from the wire.

Owns the wire form: a tuple of a kind number and plain values (MessagePack by the transport),
and `parse`, which lets nothing through that is not whole and in range. Knows no state.

PySyncObj's own messages are dicts with string keys, some of them with pickles; none is ever
taken from the wire. `apply_command` and the utility messages have no wire form at all.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, NamedTuple, cast

from msgspec import Meta, ValidationError, convert

from leveret.consensus.entries import is_entry
from leveret.consensus.errors import BadEntry, BadMessage
from leveret.consensus.membership import decode_configuration

INDEX_MAX = (1 << 63) - 1

FETCH_MAX = 1024
"""Entries of one request or answer."""


Number = Annotated[int, Meta(ge=0, le=INDEX_MAX)]
Positive = Annotated[int, Meta(ge=1, le=INDEX_MAX)]
Numbers = Annotated[tuple[Number, ...], Meta(max_length=FETCH_MAX)]


class Append(NamedTuple):
    """The leader's entries after `previous_index`; none is a heartbeat.

    sequence: counts the appends of one leader to one follower; echoed in `Reply`.
    safe_index: every member holds the log up to here durably; what is below may be trimmed.
    entries: pairs of term and command; indexes follow `previous_index`.
    """

    term: Number
    sequence: Number
    previous_index: Number
    previous_term: Number
    commit_index: Number
    safe_index: Number
    entries: tuple[tuple[int, bytes], ...]


class Reply(NamedTuple):
    """The answer to an append. `is_reset`: the logs differ, begin again at `next_index`."""

    term: Number
    sequence: Number
    next_index: Number
    is_success: bool
    is_reset: bool


class VoteRequest(NamedTuple):
    """A candidate asks; `is_transfer`: the leader itself told it to."""

    term: Number
    last_index: Number
    last_term: Number
    is_transfer: bool


class Vote(NamedTuple):
    """Granted; a refusal is silence."""

    term: Number


class PreVoteRequest(NamedTuple):
    """Would you vote for me in `term`? Asked before any term is raised."""

    term: Number
    last_index: Number
    last_term: Number


class PreVote(NamedTuple):
    """`term` as asked; `current_term` is the answerer's own."""

    term: Number
    is_granted: bool
    current_term: Number


class Stale(NamedTuple):
    """Your message was of an old term; this is the newest that I know."""

    term: Number


class TimeoutNow(NamedTuple):
    """The leader hands over: begin an election at once."""

    term: Number


class Offer(NamedTuple):
    """The leader has trimmed what you need next: fetch a snapshot from me. Also a sign of life."""

    term: Number
    first_index: Number


class Installed(NamedTuple):
    """What was offered is here, or not needed: the sender has all that is committed up to here."""

    term: Number
    last_index: Number


class FetchState(NamedTuple):
    """Send me the state of your newest snapshot, from `offset` on.

    snapshot_index: of the snapshot that was begun with; 0 for any.
    """

    snapshot_index: Number
    offset: Number


class StatePart(NamedTuple):
    """`part` of a snapshot's state at `offset`; `size` is that of all of it, in bytes."""

    snapshot_index: Number
    term: Number
    previous_term: Number
    size: Number
    offset: Number
    part: bytes


class FetchEntries(NamedTuple):
    """Send me these entries of your log, of which a snapshot says that they live."""

    snapshot_index: Number
    indexes: Numbers


class EntriesPart(NamedTuple):
    """Some of the entries asked for, in the order asked: index, term and command of each.

    gone: indexes of those whose messages have been settled meanwhile; nobody needs them any more.
    """

    entries: Annotated[tuple[tuple[Number, Number, bytes], ...], Meta(max_length=FETCH_MAX)]
    gone: Numbers


class Beat(NamedTuple):
    """The leader of `term` lives, and has nothing new to say. Answered by `Heard`.

    number: of the round of beats; grows within the term.
    """

    term: Number
    number: Number


class Heard(NamedTuple):
    """The sender still followed the leader of `term` when the beat `number` had come."""

    term: Number
    number: Number


class ReadRequest(NamedTuple):
    """What is committed now? Asked of the leader; `number` is echoed."""

    number: Number


class ReadGrant(NamedTuple):
    """All that was committed when `number` was asked is in the log up to `commit_index`."""

    number: Number
    commit_index: Number


class Submit(NamedTuple):
    """A batch for the leader's log (see `entries.Batch`).

    On the wire it has three kinds: format 1 doesn't know `needs`, and format 3 not `is_early`.
    """

    boot: Number
    sequence: Number
    commands: Number
    body: bytes
    needs: Positive = 1
    is_early: bool = False


class Resume(NamedTuple):
    """The leader of `term` next takes batch `sequence` of the receiver's `boot`."""

    term: Number
    boot: Number
    sequence: Number


class TransferRequest(NamedTuple):
    """The preferred leader asks the leader of `term` to hand over."""

    term: Number


class Leads(NamedTuple):
    """The sender leads `term` of a group of which the receiver is no member.

    configuration: who is (see `membership`); committed, as entry `at`.
    """

    term: Number
    at: Number
    configuration: bytes


class Seek(NamedTuple):
    """Who leads? Asked of everybody by a node that is no member."""


class Replies(NamedTuple):
    """What the machine replied to the receiver's batch `sequence`, to one that is no voter.

    replies: one a command; none at all if nobody knows them any more.
    """

    boot: Number
    sequence: Number
    replies: tuple[object, ...]


class AskHeld(NamedTuple):
    """Asks whether the follower has the log up to `last_index`, on disk or not."""

    term: Number
    last_index: Number


class Held(NamedTuple):
    """The follower has the log up to `last_index`, but perhaps only in memory."""

    term: Number
    last_index: Number


class ApplyEarly(NamedTuple):
    """The follower may apply the log up to `last_index`, before its commit (see `raft.early`)."""

    term: Number
    last_index: Number


Message = (
    Append
    | Reply
    | VoteRequest
    | Vote
    | PreVoteRequest
    | PreVote
    | Stale
    | TimeoutNow
    | Offer
    | Installed
    | FetchState
    | StatePart
    | FetchEntries
    | EntriesPart
    | Beat
    | Heard
    | ReadRequest
    | ReadGrant
    | Submit
    | Resume
    | TransferRequest
    | Leads
    | Seek
    | Replies
    | AskHeld
    | Held
    | ApplyEarly
)

FOR_THE_LOG = frozenset((Append, Reply))
"""What the engine alone takes: most of all messages. There is more to do only if it says so."""

_KINDS: dict[type[Message], int] = {
    Append: 1,
    Reply: 2,
    VoteRequest: 3,
    Vote: 4,
    PreVoteRequest: 5,
    PreVote: 6,
    Stale: 7,
    TimeoutNow: 8,
    Submit: 9,
    Resume: 10,
    TransferRequest: 11,
    Offer: 12,
    Installed: 13,
    FetchState: 14,
    StatePart: 15,
    FetchEntries: 16,
    EntriesPart: 17,
    Beat: 18,
    Heard: 19,
    ReadRequest: 20,
    ReadGrant: 21,
    Leads: 23,
    Seek: 24,
    Replies: 25,
    AskHeld: 27,
    Held: 28,
    ApplyEarly: 29,
}

_SUBMIT_LATER = 22
"""A `Submit` that needs a later format than 1."""
_SUBMIT_EARLY = 26
_SUBMIT_DEFAULTS = {_KINDS[Submit]: (1, False), _SUBMIT_LATER: (False,)}
"""The fields that these kinds lack on the wire."""


def to_wire(group: int, message: Message) -> tuple[object, ...]:
    """Return the flat tuple that the transport packs: group, kind, then the fields."""
    if isinstance(message, Submit):
        if message.is_early:
            return (group, _SUBMIT_EARLY, *message)
        if message.needs > 1:
            return (group, _SUBMIT_LATER, *message[:-1])
        return (group, _KINDS[Submit], *message[:-2])
    return (group, _KINDS[type(message)], *message)


def _all_numbers(values: tuple[object, ...]) -> tuple[int, ...]:
    for value in values:
        if type(value) is not int or not 0 <= value <= INDEX_MAX:
            raise BadMessage("a number in a Raft message is missing or out of range")
    return cast("tuple[int, ...]", values)


def _entries(value: object) -> tuple[tuple[int, bytes], ...]:
    if type(value) is not tuple:
        raise BadMessage("a Raft message is invalid: its log entries are not a list")
    newest = 0
    for entry in value:
        if type(entry) is not tuple or len(entry) != 2:
            raise BadMessage(
                "a log entry in a Raft message is malformed: expected a term and a command"
            )
        term, command = entry
        if type(term) is not int or not 0 <= term <= INDEX_MAX:
            raise BadMessage("the term of a log entry in a Raft message is not a valid number")
        if term < newest:
            raise BadMessage(
                "a log entry in a Raft message has a lower term than the entry before it"
            )
        newest = term
        if type(command) is not bytes or not is_entry(command):
            raise BadMessage("a log entry in a Raft message does not have Leveret's format")
    return value


def _append(fields: tuple[object, ...]) -> Append:
    term, sequence, previous_index, previous_term, commit_index, safe_index = _all_numbers(
        fields[:6]
    )
    entries = _entries(fields[6])
    if previous_index < 1 or previous_term > term:
        raise BadMessage(
            "a Raft message is invalid: it gives an impossible index or term for the previous log "
            "entry"
        )
    if entries and (entries[0][0] < previous_term or entries[-1][0] > term):
        raise BadMessage("a Raft message is invalid: one of its log entries has an impossible term")
    return Append(term, sequence, previous_index, previous_term, commit_index, safe_index, entries)


def _reply(fields: tuple[object, ...]) -> Reply:
    term, sequence, next_index = _all_numbers(fields[:3])
    is_success, is_reset = fields[3:]
    if type(is_success) is not bool or type(is_reset) is not bool:
        raise BadMessage(
            "a Raft reply is invalid: one of its boolean fields is neither true nor false"
        )
    if next_index < 1 or (is_success and is_reset):
        raise BadMessage("the fields of a Raft reply contradict each other")
    return Reply(term, sequence, next_index, is_success, is_reset)


_Parser = Callable[[tuple[object, ...]], Message]
_PARSERS: dict[type[Message], tuple[int, _Parser]] = {Append: (7, _append), Reply: (5, _reply)}
"""Of most of all messages: a general one takes half as long again."""

_TYPES: dict[object, type[Message]] = {number: kind for kind, number in _KINDS.items()}
_TYPES[_SUBMIT_LATER] = _TYPES[_SUBMIT_EARLY] = Submit


def _check(message: Message) -> None:
    """Raise BadMessage or BadEntry for what the types of its fields do not say."""
    match message:
        case StatePart(size=size, offset=offset, part=part):
            if offset + len(part) > size or (not part and size):
                raise BadMessage(
                    "received an invalid snapshot chunk: the chunk is either empty or longer than "
                    "the whole snapshot"
                )
        case EntriesPart(entries):
            if not all(is_entry(command) for _, _, command in entries):
                raise BadMessage("a log entry in a Raft message has a malformed command")
        case Leads(configuration=configuration):
            decode_configuration(configuration)


def parse(payload: object) -> tuple[int, Message]:
    """Return the group number and the message of a payload from the wire.

    Raises:
        BadMessage: anything else than a whole message with fields in range.
    """
    if type(payload) is not tuple or len(payload) < 2:
        raise BadMessage("the data does not have the form of a Raft message")
    group, number = _all_numbers(payload[:2])
    kind = _TYPES.get(number)
    if kind is None:
        raise BadMessage(f"a Raft message has the unknown type {number}")
    fields = payload[2:]
    if kind in _PARSERS:
        size, parser = _PARSERS[kind]
        if len(fields) != size:
            raise BadMessage(
                f"a Raft message of type {number} has the wrong number of fields: {len(fields)}"
            )
        return group, parser(fields)
    fields += _SUBMIT_DEFAULTS.get(number, ())
    try:
        message = convert(fields, kind, builtin_types=(bytes,))
        _check(message)
    except (ValidationError, BadEntry) as error:
        raise BadMessage(str(error)) from error
    return group, message
