"""The actor of one exchange: where each run of publishes goes."""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final

from leveret.actors import Actor, EndBatch, EndSlice, Pacer, tell
from leveret.amqp.delivery import Record
from leveret.amqp.editing import EditedHeader
from leveret.amqp.errors import AmqpError
from leveret.amqp.properties import Properties

from .publishing.run import PublishRun, Returned
from .queues.dead_letters import DeadLetter
from .replies import PREFIX
from .routing.exchange_types import HASH_PROPERTIES
from .routing.router import RoutingPaused

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from leveret.actors import Ref
    from leveret.catalog.model import Queue

    from .publishing.run import Origin
    from .routing.router import Router, Walk


WORK_MAX: Final = 5_000
"""Work for one turn, in what takes a microsecond or so."""
LEG_WORK: Final = 20
"""What it is for a queue to take a run, besides one for each message."""
LARGE_BYTES: Final = 8 * 1024
"""A run of one message may have many headers from this size on."""
LEGS_MAX: Final = 100
"""Queues that get a run at once; more than these get it in several turns."""


class Hand:
    """What an exchange's actor is routing, and its next instance sends home should it crash.

    It counts, too: messages that came, their copies that went to queues, and those that no queue
    took.
    """

    __slots__ = ("came", "later", "legs", "lost", "parts", "run", "went")

    def __init__(self) -> None:
        self.run: PublishRun | None = None
        self.parts: deque[PublishRun] = deque()
        """Of `run`, those that not all of their queues have yet."""
        self.legs: deque[Queue] = deque()
        """Those that are still to get the first of `parts`, if there are many."""
        self.later: deque[PublishRun] = deque()
        """What came while `run` took several turns."""
        self.came = 0
        self.went = 0
        self.lost = 0


class ExchangeActor(Actor[PublishRun]):
    """Routes runs of publishes to the actors of queues.

    The compiled bindings follow the catalog by themselves, so a publish that comes after a
    bind-ok finds the binding there.
    """

    __slots__ = ("_hand", "_queue", "_reply", "_router", "_trace", "_walk", "_work")

    def __init__(
        self,
        router: Callable[[], Router | None],
        queue: Callable[[int], Ref[PublishRun] | None],
        *,
        hand: Hand | None = None,
        reply: Callable[[PublishRun], None] | None = None,
        trace: Callable[[Origin, PublishRun, Iterable[str]], None] | None = None,
    ) -> None:
        """Route by what `router` gives (None: the exchange is deleted), to what `queue` finds.

        hand: that of the instance before, if there was one.
        reply: takes the runs that go to a requester (see `replies`), if this is the default
            exchange.
        trace: takes the runs that have an origin, with the names of their queues.
        """
        self._router = router
        self._queue = queue
        self._hand = hand or Hand()
        self._reply = reply
        self._trace = trace
        self._work = 0
        """What was unusual since others had a turn, in messages."""
        self._walk: Walk | None = None
        """The paused routing of the first of the hand's parts."""

    async def start(self) -> None:
        """Refuse what the instance before could not route: its publisher waits for an answer."""
        hand = self._hand
        run = hand.run
        if run is None:
            return
        while hand.legs:
            _leg(hand.parts[0], hand.legs.popleft().name).answer(taken=0)
        while hand.parts:
            part = hand.parts.popleft()
            if not part.queues:  # else those send it home
                part.taken = 0
                part.go_home()
        run.routed()
        hand.run = None
        for later in hand.later:
            self.ref.tell(later)
        hand.later.clear()

    def receive(self, run: PublishRun) -> None:
        """Route a run; where more than the key decides, each of its messages alone.

        What is too much for one turn is told to this actor again, and others come behind it.
        """
        hand = self._hand
        if hand.run is not None and run is not hand.run:
            hand.later.append(run)
            return
        while True:
            if self._handle(run):
                hand.run = None
                if not hand.later:
                    break
                run = hand.run = hand.later.popleft()
            if self._work >= WORK_MAX:
                self._work = 0
                if tell(self.ref, run):  # else the exchange is deleted, and this is the last turn
                    if self._walk is not None:
                        raise EndSlice(partial(Pacer().wait, WORK_MAX))
                    raise EndBatch
        if self._work >= WORK_MAX:
            self._work = 0
            raise EndBatch

    def _handle(self, run: PublishRun) -> bool:
        """Begin with a run, or go on with it; say whether all of its queues have it."""
        hand = self._hand
        hand.run = run
        router = self._router()
        if not hand.parts:
            if router is None:
                run.end()
                return True
            if self._reply is not None and run.routing_key.startswith(PREFIX):
                self._reply(run)
                run.routed()
                return True
            hand.parts.append(run)
            is_large = run.size_bytes > LARGE_BYTES
            if (is_large or len(run.records) > 1) and router.routes_one_by_one:
                self._work += run.size_bytes // 64  # the headers are read
                if len(run.records) > 1:
                    hand.parts = deque(run.split())
        while hand.parts:
            part = hand.parts[0]
            if not hand.legs:
                if router is None:
                    self._walk = None
                    part.go_home()
                else:
                    self._route(router, part)
                    if self._walk is not None:
                        self._work = WORK_MAX
                        return False
            while hand.legs:
                if self._work >= WORK_MAX:
                    return False
                ref = self._queue(hand.legs[0].uid)
                leg = _leg(part, hand.legs.popleft().name)
                if ref is None:
                    leg.gone()
                elif not tell(ref, leg):
                    leg.answer(taken=0)
                self._work += LEG_WORK + len(part.records)
            hand.parts.popleft()
            if self._work >= WORK_MAX and hand.parts:
                return False
        run.routed()
        return True

    def _route(self, router: Router, run: PublishRun) -> None:
        """Send a batch to its queues, unless the routing pauses; then `_walk` is set."""
        if self._walk is None:
            record = run.records[0]
            headers, properties = partial(headers_of, record), partial(properties_of, record)
            try:
                destinations = router.route(
                    run.routing_key, headers, properties, copies=run.copies, may_pause=True
                )
            except RoutingPaused as paused:
                self._walk = paused.walk
                return
        elif (found := next(self._walk)) is None:
            return
        else:
            destinations, self._walk = found, None
        is_unroutable = not destinations
        if run.visited:
            routed = len(destinations)
            destinations = tuple(queue for queue in destinations if queue.name not in run.visited)
            run.turn_away(routed - len(destinations))
        if len(destinations) > LEGS_MAX:
            self._hand.legs.extend(destinations)
            queues: list[tuple[str, Ref[PublishRun]]] = []
            copies = len(destinations)
        else:
            queues = [
                (queue.name, ref)
                for queue in destinations
                if (ref := self._queue(queue.uid)) is not None
            ]
            copies = len(queues)
        if run.origin is not None and self._trace is not None:
            self._trace(run.origin, run, [queue.name for queue in destinations])
        count = len(run.records)
        self._hand.came += count
        self._hand.went += count * copies
        if not copies:
            self._hand.lost += count
            run.is_dropped = True
            if run.mandatory:
                tell(run.connection, Returned(run))
            if isinstance(run, DeadLetter):
                run.is_unroutable = is_unroutable
            run.go_home()
            return
        run.waiting = run.queues = copies
        if copies > 1:
            self._work += copies + len(run.copies)
            run.spread(copies)
        for name, ref in queues:
            leg = run.leg(name) if isinstance(run, DeadLetter) else run
            if not tell(ref, leg):
                # The queue is there, and its actor is not: the node ends. Nobody stores it.
                leg.answer(taken=0)


def _leg(run: PublishRun, queue: str) -> PublishRun:
    """Return what one of several queues gets."""
    return run.leg(queue) if isinstance(run, DeadLetter) else run


def headers_of(record: bytes | memoryview) -> Mapping[str, object]:
    """Return the decoded headers of a stored message; empty if it has none, or malformed ones.

    Nothing has looked into the table before (see `leveret.amqp.properties`), and what a client
    put there must not crash who routes it. A value that cannot be read is there, and is void.
    """
    header = Record(record).header
    try:
        return Properties.decode(header).headers or {}
    except AmqpError:
        pass
    try:
        edited = EditedHeader(header)
    except AmqpError:
        return {}
    return {name: edited.get(name) for name in edited.names}


def properties_of(record: bytes | memoryview) -> Mapping[str, object]:
    """Return the properties of a stored message that an exchange may hash."""
    try:
        properties = Properties.decode(Record(record).header)
        return {name: getattr(properties, name) for name in HASH_PROPERTIES}
    except AmqpError:
        return {}
