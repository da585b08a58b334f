"""Joining: parts with one key become one message.

Parts wait in the source queue, taken and not settled, so that they outlive their node.  Which of
them make a message may depend on the time, which the next node would see otherwise.  So it is
decided in writing: before anything is published, the *plan* tells it, a message in a queue of the
processor's own that keeps the last one.  Who takes over makes what is planned, under the same
numbers, and decides about the rest anew.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import msgpack
import msgspec
import trio

from leveret.actors import tell
from leveret.amqp.delivery import Record, encode_record, encode_route
from leveret.amqp.fields import Long
from leveret.amqp.properties import Properties
from leveret.broker.publishing.run import PublishRun

from .content import (
    BODY_BYTES_MAX,
    JSON,
    ProcessingFailed,
    encoded,
    header_of,
    is_json,
    is_msgpack,
    outgoing,
    text_of,
)
from .destination import Destination
from .expressions import Expression
from .processor import AGAIN_S, ProcessorActor
from .transforms import COUNT, NUMBER, WHOLE

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .content import Outgoing, Taken
    from .definition import Aggregate
    from .place import Place, Tally

log = logging.getLogger(__name__)

PLAN: Final = -1
"""In the place of a parcel's number: the run has the plan."""
HELD_BYTES_MAX: Final = 64 << 20
"""Of the parts that wait."""
NUMBER_MAX: Final = 10**18
"""Keys and numbers beyond this are texts: a plan has no room for very long numbers."""
JOINED: Final = "x-parts"
"""How many parts a message was made of."""
INCOMPLETE: Final = "x-incomplete"
"""Why a message was made before all parts were there."""


class Group:
    """Parts that become one message."""

    def __init__(self, key: int | str) -> None:
        self.key = key
        self.parts: dict[int | str, Taken] = {}
        """By their numbers; by their places in the queue if they have none."""
        self.repeated: list[Taken] = []
        """Parts whose number was there already."""
        self.size_bytes = 0
        self.incomplete = ""
        """Why it ended early."""
        self.planned: list[int] = []
        """The places of all that belongs to it, from its end on."""

    @property
    def all(self) -> list[Taken]:
        """All that is settled with it."""
        return [*self.parts.values(), *self.repeated]


class _Due:
    """To itself: the time of a group is over."""

    def __init__(self, group: Group) -> None:
        self.group = group


class _WriteAgain:
    """To itself: the plan was not taken."""


class Planned(msgspec.Struct, array_like=True, frozen=True):
    """A group as the plan tells it."""

    uid: int
    """Its queue: places begin anew in another one."""
    key: int | str
    sequences: list[int]
    incomplete: str = ""


class AggregateActor(ProcessorActor):
    """See the module."""

    in_hand_bytes_max = HELD_BYTES_MAX

    def __init__(
        self, place: Place, tally: Tally, definition: Aggregate, nursery: trio.Nursery
    ) -> None:
        super().__init__(place, tally, nursery, prefetch=definition.src_prefetch_count)
        self._definition = definition
        self._by = Expression(definition.by)
        self._number = Expression(definition.number)
        self._total = Expression(definition.total)
        self._to = Destination(definition)
        self._groups: dict[int | str, Group] = {}
        """Those that wait for parts, the oldest first."""
        self._ended: list[Group] = []
        """Those that are in no plan yet."""
        self._in_plan: list[Group] = []
        """Those of the last plan, and of earlier ones if the log may still have parts of them."""
        self._writing: list[Group] = []
        """Those of the plan that is on its way."""
        self._is_writing = False
        self._left: dict[int, Planned] = {}
        """What an earlier node planned, by each of its parts."""
        self._awaited: dict[int, list[int]] = {}
        """Of these, by their first part, the parts that were not here yet when it was looked."""
        self._waiting = self._waiting_bytes = 0

    @property
    def is_busy(self) -> bool:
        """See `ProcessorActor`."""
        return self._is_writing or super().is_busy

    async def prepare(self) -> None:
        """Read what an earlier node has planned."""
        place = self.place
        model = place.directory.catalog.model
        while (queue := model.queue(place.vhost, place.plan_queue)) is None:
            # Another node declares it.
            self.tally.waits_for = f"there is no queue {place.plan_queue!r}"
            await trio.sleep(AGAIN_S)
        octets = (await place.directory.last_messages.of([queue])).get(queue.uid)
        self._left, self._awaited = {}, {}
        if octets is not None:
            try:
                plan = msgspec.json.decode(Record(octets).body, type=list[Planned])
            except msgspec.DecodeError:
                log.warning(
                    "a processor could not read its saved progress, so it might aggregate some "
                    "messages twice",
                    extra=place.told,
                )
                return
            self._left = {
                sequence: one for one in plan if one.uid == place.uid for sequence in one.sequences
            }
        # What is planned needs all its parts here, whatever else waits.
        self.prefetch = self._definition.src_prefetch_count + len(self._left)

    def receive(self, message: object) -> None:
        """See `ProcessorActor`."""
        match message:
            case _Due():
                if self._groups.get(message.group.key) is message.group:
                    self._end(
                        message.group,
                        f"not all parts arrived within {self._definition.within_s:g} s",
                    )
            case PublishRun() if message.epoch == PLAN:
                self._planned(is_taken=not (message.refused or message.is_dropped))
            case _WriteAgain():
                self._write_plan()
            case _:
                super().receive(message)

    def flush(self) -> None:
        """Write down what this batch has decided."""
        if self._ended and not self._is_writing:
            self._write_plan()
        super().flush()

    @property
    def has_much(self) -> bool:
        """See `ProcessorActor`; but what is planned needs all its parts here."""
        return not self._left and super().has_much

    # Gathering

    def take(self, taken: Taken) -> None:
        """Put a part to its group."""
        if taken.sequence in self._left:
            self._take_planned(self._left[taken.sequence])
            return
        try:
            key = _single(self._by.of(*taken.given(self._by)))
            number = _single(self._number.of(*taken.given(self._number)))
            total = _single(self._total.of(*taken.given(self._total)))
        except Exception as error:  # noqa: BLE001 - told there
            self.fail(taken, self.failure_of(error))
            return
        if key is None:
            self.fail(
                taken, ProcessingFailed(f"the result of {self._by.text!r} is null for this message")
            )
            return
        taken.keep()
        group = self._groups.get(key)
        if group is None:
            group = self._groups[key] = Group(key)
            self.place.timers.after(self._definition.within_s, self.ref, _Due(group))
        place_in_group = f" {taken.sequence}" if number is None else number
        if place_in_group in group.parts:
            group.repeated.append(taken)
        else:
            group.parts[place_in_group] = taken
            group.size_bytes += taken.record.body_size
        self._waiting += 1
        self._waiting_bytes += taken.size_bytes
        definition, count = self._definition, len(group.parts)
        if (
            count == definition.count
            or (isinstance(total, int) and count >= total)
            or (definition.size_bytes is not None and group.size_bytes >= definition.size_bytes)
        ):
            self._end(group, "")
        elif group.size_bytes >= BODY_BYTES_MAX:
            self._end(
                group,
                f"the combined message reached its size limit ({group.size_bytes} bytes) "
                "before all parts arrived",
            )
        while (
            self._waiting >= definition.src_prefetch_count or self._waiting_bytes >= HELD_BYTES_MAX
        ):
            oldest = next(iter(self._groups.values()))
            self._end(
                oldest,
                "the processor was holding too many messages, so it stopped waiting for the "
                "missing parts",
            )

    def _end(self, group: Group, incomplete: str) -> None:
        """Make a message of a group as soon as that is written down."""
        del self._groups[group.key]
        group.incomplete = incomplete
        group.planned = sorted(one.sequence for one in group.all)
        self._waiting -= len(group.all)
        self._waiting_bytes -= sum(one.size_bytes for one in group.all)
        self._ended.append(group)

    def _take_planned(self, planned: Planned) -> None:
        """Make what was planned, once all of it that is left is here."""
        state = self.place.directory.state(self.place.uid)
        awaited = self._awaited.get(planned.sequences[0])
        if awaited is None:
            awaited = self._awaited[planned.sequences[0]] = planned.sequences[::-1]
        while awaited and (
            awaited[-1] in self.held or state is None or state.locate(awaited[-1]) is None
        ):
            awaited.pop()
        if awaited:
            return
        del self._awaited[planned.sequences[0]]
        group = Group(planned.key)
        group.incomplete, group.planned = planned.incomplete, planned.sequences
        for sequence in planned.sequences:
            self._left.pop(sequence, None)
            if (taken := self.held.get(sequence)) is None:
                continue
            try:
                number = _single(self._number.of(*taken.given(self._number)))
            except Exception:  # noqa: BLE001 - as a part without a number
                number = None
            place_in_group = f" {sequence}" if number is None else number
            if place_in_group in group.parts:
                group.repeated.append(taken)
            else:
                group.parts[place_in_group] = taken
        self._in_plan.append(group)
        self._make(group)

    # Deciding

    def _write_plan(self) -> None:
        """Write down all that is decided, and may not be in the log yet."""
        place = self.place
        self._in_plan = [group for group in self._in_plan if self._is_there(group.planned)]
        known = {id(one): one for one in self._left.values()}.values()
        left = [one for one in known if self._is_there(one.sequences)]
        self._left = {sequence: one for one in left for sequence in one.sequences}
        plan = [
            *left,
            *(
                Planned(place.uid, group.key, group.planned, group.incomplete)
                for group in (*self._in_plan, *self._ended)
            ),
        ]
        body = msgspec.json.encode(plan)
        run = PublishRun(
            connection=self.ref,
            channel=0,
            epoch=PLAN,
            exchange="",
            routing_key=place.plan_queue,
            mandatory=False,
            first_confirm=0,
        )
        header = Properties(content_type=JSON).encode(len(body))
        run.records = [encode_record(encode_route("", place.plan_queue), header, body)]
        run.size_bytes = len(run.records[0])
        run.is_told = True
        self._is_writing = True
        self._writing, self._ended = self._ended, []
        exchange = place.directory.exchange(place.vhost, "")
        if exchange is None or not tell(exchange, run):
            run.lose()

    def _is_there(self, sequences: Sequence[int]) -> bool:
        """Say whether the source queue still has one of these messages."""
        state = self.place.directory.state(self.place.uid)
        return state is not None and any(state.locate(one) is not None for one in sequences)

    def _planned(self, *, is_taken: bool) -> None:
        """Make what is written down now, unless another node has it meanwhile."""
        self._is_writing = False
        written, self._writing = self._writing, []
        if not is_taken or self.place.is_blocked():
            self._ended = [*written, *self._ended]
            self._is_writing = bool(self._ended)
            self.place.timers.after(AGAIN_S, self.ref, _WriteAgain())
            return
        queue = self.place.directory.catalog.model.queue_by_uid(self.place.uid)
        if queue is None or not self.place.directory.logs.leads(queue):
            # Others may have the parts by now; if not, they come again here.
            self.start_anew()
            return
        self._in_plan += written
        for group in written:
            self._make(group)

    def _make(self, group: Group) -> None:
        parts = sorted(group.parts.items(), key=lambda one: _order(one[0], one[1]))
        taken = [part for _, part in parts]
        try:
            joined = self._joined(group, taken)
        except Exception as error:  # noqa: BLE001 - told there
            failure = self.failure_of(error)
            for one in group.all:
                self.fail(one, failure)
            return
        self.publish(group.all, [joined], first=group.planned[0])

    def _joined(self, group: Group, parts: Sequence[Taken]) -> Outgoing:
        """Return the message that parts make.

        Raises:
            ProcessingFailed, ExpressionError: they make none.
        """
        definition = self._definition
        properties = parts[0].properties.copy()
        headers = dict(properties.headers or {})
        for name in (NUMBER, COUNT, WHOLE):
            headers.pop(name, None)
        headers[JOINED] = Long(len(parts))
        if group.incomplete:
            headers[INCOMPLETE] = group.incomplete
        properties.headers = headers
        bodies = [part.record.body for part in parts]
        if definition.format == "lines":
            body = b"".join(one.rstrip(b"\r\n") + b"\n" for one in bodies)
        elif all(is_msgpack(part.properties.content_type) for part in parts):
            body = bytes(msgpack.Packer().pack_array_header(len(bodies))) + b"".join(bodies)
        else:
            body = b"[" + b",".join(_as_json(part) for part in parts) + b"]"
            properties.content_type, properties.content_encoding = JSON, None
        if group.incomplete and definition.incomplete_queue is not None:
            header = header_of(properties, len(body))
            return outgoing("", definition.incomplete_queue, header, body)
        return self._to.outgoing(parts[0], properties, body)

    def forget(self) -> None:
        """See `ProcessorActor`."""
        super().forget()
        self._groups.clear()
        self._ended.clear()
        self._in_plan.clear()
        self._writing.clear()
        self._left, self._awaited = {}, {}
        self._waiting = self._waiting_bytes = 0


def _as_json(part: Taken) -> bytes:
    body = part.record.body
    if is_json(body) and not body.startswith((b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff")):
        return body
    if (text := text_of(body)) is None and part.body is None:
        raise ProcessingFailed(
            "cannot add the message to a JSON array, because the message's body is neither JSON "
            "nor text"
        )
    return encoded(part.body if part.body is not None else text)


def _single(value: object) -> int | str | None:
    """Return what a key or a number may be: two that look alike are the same.

    It can be written in a plan, whatever octets a client sent.
    """
    if value is None or isinstance(value, list | dict):
        return None
    if isinstance(value, str):
        text = value.strip()
        if text.isdecimal() and len(text) < len(str(NUMBER_MAX)):
            return int(text)
        return value.encode(errors="backslashreplace").decode()
    if isinstance(value, int) and not isinstance(value, bool) and abs(value) < NUMBER_MAX:
        return value
    return str(value)


def _order(number: int | str, part: Taken) -> tuple[int, int, str]:
    """Return what parts are sorted by: numbers first, then texts, then places in the queue."""
    if isinstance(number, int):
        return 0, number, ""
    return (2, part.sequence, "") if number.startswith(" ") else (1, 0, number)
