"""What a stream remembers for clients of the stream protocol. Pure."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .chunks import Chunks

if TYPE_CHECKING:
    from collections.abc import Sequence

REFERENCES_MAX: Final = 65_536
"""Names of publishers, and names of stored offsets, that a stream keeps. Beyond this number, it
forgets the name that was written least recently."""


class Member(NamedTuple):
    """A subscription in a group, which has a single active consumer."""

    node: int
    boot: int
    number: int


class Group:
    """The subscriptions that share a name, in the order in which they joined.

    The active member stays active until it steps down or leaves, even if another member should be
    active by now. So the next one starts only after the previous one has stored its offset.
    """

    __slots__ = ("active", "members", "partition")

    def __init__(self, partition: int, members: list[Member], active: Member) -> None:
        self.partition = partition
        """The stream's place in its super stream; 0 if it has none."""
        self.members = members
        self.active = active

    @property
    def wanted(self) -> Member:
        """The member that should be active."""
        return self.members[self.partition % len(self.members)]


class StreamState:
    """Chunks, the last publishing id of each named publisher, stored offsets, and groups."""

    __slots__ = ("chunks", "groups", "offsets", "publishing_ids")

    def __init__(self) -> None:
        self.chunks = Chunks()
        self.publishing_ids: OrderedDict[str, int] = OrderedDict()
        self.offsets: OrderedDict[str, int] = OrderedDict()
        self.groups: dict[str, Group] = {}

    def join(self, name: str, member: Member, partition: int) -> None:
        """Add a member to a group. The first member creates the group."""
        group = self.groups.get(name)
        if group is None:
            self.groups[name] = Group(partition, [member], member)
        elif member not in group.members:
            group.members.append(member)

    def step_down(self, name: str, member: Member, *, leaves: bool) -> None:
        """If `member` is active, activate the member that should be."""
        group = self.groups.get(name)
        if group is None or member not in group.members:
            return
        if leaves:
            group.members.remove(member)
        if not group.members:
            del self.groups[name]
        elif group.active == member:
            group.active = group.wanted

    def to_wire(self) -> list[object]:
        """Return the state as plain values for a snapshot; equal states give equal values."""
        return [
            self.chunks.to_wire(),
            list(self.publishing_ids.items()),
            list(self.offsets.items()),
            [(name, one.partition, one.members, one.active) for name, one in self.groups.items()],
        ]

    @classmethod
    def from_wire(cls, wire: Sequence[Any]) -> StreamState:
        """Rebuild the state that `to_wire` returned."""
        rows, publishing_ids, offsets, groups = wire
        state = cls()
        state.chunks = Chunks(rows)
        state.publishing_ids = OrderedDict(publishing_ids)
        state.offsets = OrderedDict(offsets)
        for name, partition, members, active in groups:
            state.groups[name] = Group(partition, [*map(Member._make, members)], Member(*active))
        return state


def remember(numbers: OrderedDict[str, int], reference: str, number: int) -> None:
    """Store a number under a name, and forget the oldest name if there are too many."""
    numbers[reference] = number
    numbers.move_to_end(reference)
    if len(numbers) > REFERENCES_MAX:
        numbers.popitem(last=False)
