"""What the actors of one queue say to each other, and the only way in from a link.

Each node's actor speaks to the one that leads the queue, most often over a link, and in the same
words if that is itself.  On a link a message is an array of its tag and its fields; what was
released never changes.  More to say is a message of its own (as `Filter` and `Ahead` are), which
nodes of earlier releases pass over.

A consumer is named by the number that it has on its node, a request by the one that its asker
counts. An attachment is the request by which a consumer was registered.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, cast, get_args

import msgspec

from leveret.broker.stream_arguments import Start

if TYPE_CHECKING:
    Octets = bytes | memoryview
else:
    Octets = Any
    """Not looked at, since msgspec would copy them."""


class _Said(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """Made by position: there are some for each message."""


# To the leader


class Written(_Said, frozen=True, tag="written"):
    """So much of an attachment's left for the consumer's socket, or came back unseen."""

    consumer: int
    attachment: int
    count: int
    size_bytes: int


class Release(_Said, frozen=True, tag="release"):
    """The end of these messages is on its way to the log."""

    sequences: Sequence[int]


class Credit(_Said, frozen=True, tag="credit"):
    """A consumer of a stream has room for as many others."""

    consumer: int
    sequences: Sequence[int]


class Back(_Said, frozen=True, tag="back"):
    """A consumer returns messages; not `delivered`: its client never saw them."""

    consumer: int
    sequences: Sequence[int]
    delivered: bool


class Reject(_Said, frozen=True, tag="reject"):
    """A consumer does not want these messages, and nobody else shall have them."""

    consumer: int
    sequences: Sequence[int]


class Annotate(_Said, frozen=True, tag="annotate"):
    """A consumer adds to messages that it returns or rejects next; see `leader.annotations`."""

    consumer: int
    sequences: Sequence[int]
    headers: bytes
    count_offset: int


class Adjust(_Said, frozen=True, tag="adjust"):
    """A consumer's prefetch changed, or its channel is at a limit of its own, or not any more."""

    consumer: int
    prefetch: int
    paused: bool


class Claim(_Said, frozen=True, tag="claim"):
    """A consumer that attaches next holds these messages, too."""

    consumer: int
    sequences: Sequence[int]


class Attach(_Said, frozen=True, tag="attach"):
    """Register a consumer, or again; answered by `Done` or `InUse`. See `consumer.Consumer`."""

    request: int
    consumer: int
    takes_turns: bool
    prefetch: int
    no_ack: bool
    exclusive: bool
    priority: int
    activated: int
    timeout_ms: int | None
    default_timeout_ms: int
    held: Sequence[int]


class Select(Attach, frozen=True, tag="select"):
    """Register a consumer that wants only the messages that match its selector.

    A leader of an earlier release ignores it, so the consumer never gets a wrong message.
    """

    selector: bytes


class Ahead(_Said, frozen=True, tag="ahead"):
    """A consumer may be sent more than its prefetch; see `read_ahead`."""

    consumer: int


class Filter(_Said, frozen=True, tag="filter"):
    """A consumer that follows a stream next wants messages with these values alone."""

    consumer: int
    values: Sequence[str]
    matches_unfiltered: bool


class Follow(_Said, frozen=True, tag="follow"):
    """Register a consumer of a stream, or again; answered by `Following`."""

    request: int
    consumer: int
    takes_turns: bool
    prefetch: int
    start: Start
    held: Sequence[int]


class Seen(_Said, frozen=True, tag="seen"):
    """A consumer that is detached next leaves these messages with its client."""

    consumer: int
    sequences: Sequence[int]


class Detach(_Said, frozen=True, tag="detach"):
    """A consumer is gone; what it held is ready again."""

    consumer: int


class Known(_Said, frozen=True, tag="known"):
    """These are all consumers of the sender's node."""

    consumers: Sequence[int]


class Unseen(_Said, frozen=True, tag="unseen"):
    """The leader of `term` handed out no message from this one on; see `succession`."""

    term: int
    unseen_from: int


class Served(_Said, frozen=True, tag="served"):
    """The previous leader had consumers on these nodes; see `recovery`."""

    nodes: Sequence[int]


class Rejected(_Said, frozen=True, tag="rejected"):
    """Consumers have rejected these messages, but an earlier leader may not have acted on it."""

    sequences: Sequence[int]


class Reported(_Said, frozen=True, tag="reported"):
    """The answer to `Recover`: the leader now knows all that the sender's consumers have."""

    number: int


class Cancel(_Said, frozen=True, tag="cancel"):
    """Give a consumer no more; answered by `Done`, behind its last delivery."""

    request: int
    consumer: int


class Get(_Said, frozen=True, tag="get"):
    """Take one message for a channel; answered by `Got` or `Empty`."""

    request: int
    consumer: int
    no_ack: bool


class Count(_Said, frozen=True, tag="count"):
    """How full is the queue? Answered by `QueueCounts`."""

    request: int


class CountMatches(Count, frozen=True, tag="matches"):
    """As `Count`, but only known matches of a consumer's selector count as ready.

    If the consumer has room, the leader answers when it has searched the whole queue.
    """

    consumer: int


class Purge(_Said, frozen=True, tag="purge"):
    """End all that is ready; answered by `Purged`."""

    request: int


Question = Attach | Select | Follow | Cancel | Get | Count | CountMatches | Purge
"""What is answered; the asker waits."""

ToLeader = (
    Question
    | Written
    | Release
    | Credit
    | Back
    | Reject
    | Annotate
    | Adjust
    | Claim
    | Ahead
    | Filter
    | Seen
    | Detach
    | Known
    | Unseen
    | Served
    | Rejected
    | Reported
)

# From the leader


class Deliver(_Said, frozen=True, tag="deliver"):
    """Messages for an attachment, and whether each may have been delivered before."""

    consumer: int
    attachment: int
    sequences: Sequence[int]
    redelivered: Sequence[bool]
    records: Sequence[Octets]


class Again(_Said, frozen=True, tag="again"):
    """The leader has lost sight of the receiver: it shall say all that counts again."""


class Recover(_Said, frozen=True, tag="recover"):
    """As `Again`, from a new leader that waits for `Reported`; see `recovery`."""

    number: int


class Consumed(_Said, frozen=True, tag="consumed"):
    """This auto-delete queue has had a consumer, which the next leader must know."""


class Failed(_Said, frozen=True, tag="failed"):
    """Nobody serves the queue for now."""

    reason: str


class Done(_Said, frozen=True, tag="ok"):
    """What was asked is so."""


class Following(_Said, frozen=True, tag="following"):
    """A consumer of a stream goes on at this message."""

    position: int


class InUse(_Said, frozen=True, tag="exclusive"):
    """A consumer has, or wants, the queue for itself, and there is another."""


class Empty(_Said, frozen=True, tag="empty"):
    """Nothing is ready."""


class Got(_Said, frozen=True, tag="got"):
    """A message, and how many are left that are ready."""

    sequence: int
    redelivered: bool
    record: Octets
    ready: int


class QueueCounts(_Said, frozen=True, tag="count"):
    """How full a queue is: what queue.declare-ok and delete-ok report."""

    ready: int
    unacked: int
    consumers: int


class Purged(_Said, frozen=True, tag="purged"):
    """So many messages were ready."""

    count: int


class Active(_Said, frozen=True, tag="active"):
    """By this number a consumer is the single active one now; 0: it is not any more."""

    activated: int


class TimedOut(_Said, frozen=True, tag="timeout"):
    """A consumer held these messages for too long: they are taken from it, and it gets no more."""

    sequences: Sequence[int]


class Recall(_Said, frozen=True, tag="recall"):
    """What a consumer was sent beyond its prefetch shall come back."""


Answer = Done | Following | InUse | Empty | Got | QueueCounts | Purged
ToConsumer = Active | TimedOut | Recall
"""What a leader says by itself: the number is that of the attachment, not of a question."""


class Reply(msgspec.Struct, frozen=True, gc=False):
    """On a link the answer's tag and fields stand behind the number; see `reply_on_link`."""

    request: int
    answer: Answer | ToConsumer


ToFollower = Deliver | Reply | Again | Recover | Consumed | Failed

# Between a transient queue's home and the other nodes


class Apply(_Said, frozen=True, tag="apply"):
    """Apply a command to the queue; answered by `Applied`."""

    number: int
    command: Octets


class Applied(_Said, frozen=True, tag="applied"):
    """What the machine replied to command `number`."""

    number: int
    reply: Any


Message = ToLeader | ToFollower | Apply | Applied
OnLink = Message | tuple[object, ...]
"""What a link takes: a message that it makes an array of, or `reply_on_link`."""


def _by_tag(types: tuple[type[_Said], ...]) -> dict[object, type[_Said]]:
    return {said.__struct_config__.tag: said for said in types}


_MESSAGES: Final = _by_tag(tuple(kind for kind in get_args(Message) if kind is not Reply))
_ANSWERS: Final = _by_tag(get_args(Answer | ToConsumer))


def reply_on_link(request: int, answer: Answer | ToConsumer) -> tuple[object, ...]:
    """Return what `Reply` is on a link."""
    tag = answer.__struct_config__.tag
    return ("reply", request, tag, *msgspec.structs.astuple(answer))


def parse(body: Sequence[object]) -> Message | None:
    """Return the message that came over a link; None: it is of a later release, or is none."""
    try:
        if body[0] == "reply":
            request, kind = body[1:3]
            return Reply(
                msgspec.convert(request, int),
                cast("Answer | ToConsumer", msgspec.convert(body[2:], _ANSWERS[kind])),
            )
        return cast("Message", msgspec.convert(body, _MESSAGES[body[0]]))
    except (LookupError, TypeError, ValueError):
        return None
