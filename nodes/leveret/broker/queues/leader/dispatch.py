"""Who gets the next message: the soft state of a queue's leader.

Pure bookkeeping: ready messages in order, consumers with their credit, who holds what.  It is
built anew from the replicated state whenever this node becomes the queue's leader, and nothing
in it needs to survive.

Every live message is in exactly one place: *fresh* (from the cursor on, not handed out in this
leadership), *returned* (handed out and given back), *held* by a consumer, *delayed*, or *settling*:
a node said that its end is on the way through the log.  What is fresh is not counted here but read
from the state: that one may be ahead of the effects told so far.

A queue with priorities has nothing fresh: what comes is filed among the returned ones at once.

A consumer with a selector takes messages out of order (see `selection`). It doesn't move the
cursor, so the messages that it skips stay fresh.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from heapq import heappop, heappush
from typing import Final

from leveret.broker.queues.features import PLAIN, QueueFeatures
from leveret.broker.queues.replicated.state import QueueState, Range

from .alarms import Alarms, first_due
from .chores import PART_MAX
from .consumer import WINDOW_BYTES, Consumer, ConsumerKey, Delivery
from .selection import Selection, Selections
from .single_active import SingleActive

ROUND_BYTES: Final = 4 << 20
"""Messages handed out before others have a turn, and before it is asked again which nodes take
any.  One message may go over."""

ROUND_MESSAGE_BYTES: Final = 1024
"""What each counts there besides its own."""

SKIPPED_MAX: Final = 100
MARK_AHEAD: Final = 500
"""When fewer messages than this may still be delivered below the mark, it is moved on."""

MARK_STEP: Final = 1_000
"""How far ahead of the cursor the mark is put: after a change of leader at most this many of the
queue's messages count as redelivered that never were delivered."""


HERE: Final = 0
"""In the place of a node: the leader itself says that a message is settling."""


class Dispatcher:
    """Ready messages and consumers of one queue on its leader."""

    def __init__(self, state: QueueState, *, features: QueueFeatures = PLAIN) -> None:
        self._state = state
        self._features = features
        self._looked = 1
        """Before this, what has a life of its own is noted."""
        self._is_look_cut = False
        self._are_alarms_cut = False
        self.is_behind = False
        """Some messages were not looked at yet, or may be there though their time is over: nothing
        is to be handed out. `look` and `alarms` deal with `PART_MAX` at a time."""
        self._alarms: Alarms = []
        self._delayed: set[int] = set()
        self.cursor = next((sequence for sequence, _ in state.live_from(1)), state.next)
        """All live messages from here on are fresh, but for those in `_ahead`."""
        self._ahead: set[int] = set()
        """Live messages from the cursor on that are held, delayed or settling, not fresh."""
        self._seen: set[int] = set()
        """Live messages that a client saw and gave back while they were ahead of the cursor."""
        self._reach = 0
        """Consumers with a selector have asked for no message from here on."""
        self.selections = Selections()
        self._suspect_below = min(state.mark, state.next)
        """An earlier leader may have delivered messages below this: they count as redelivered.
        It delivered none of those that came after its time, though they may be below the mark."""
        self._returned: dict[int, bool] = {}
        """Messages before the cursor that are ready again, and whether a client saw them."""
        self._returned_order: list[tuple[int, int]] = []
        """A heap of the keys of `_returned`, by rank, with some that are no longer in it."""
        self._unseen: set[int] = set()
        """Some of `_returned` that were handed to a consumer whose client never saw them."""
        self._holders: dict[int, Consumer] = {}
        self._left: Consumer | None = None
        """Of the consumers that have gone, the one that was handed the latest message."""
        self._marked: set[int] = set()
        """Held messages that somebody may have seen before, though their holder may not."""
        self._settling: dict[int, int] = {}
        """The node whose word is awaited for each settling message."""
        self._returning: dict[int, Consumer] = {}
        """Who gave a settling message back, and keeps its credit for it."""
        self._turns: OrderedDict[Consumer, None] = OrderedDict()
        """Who takes turns; the first of them is the next. There may be thousands."""
        self.is_round_over = False
        """The last `dispatch` ended for `ROUND_BYTES`: there may be more to hand out."""
        self.single = SingleActive()
        self.consumers: dict[ConsumerKey, Consumer] = {}
        self.now_ms = 0
        """The time of the leader's clock, for who asks since when a consumer holds a message."""

    @property
    def ready(self) -> int:
        """Messages that no consumer holds.  Costs a step a thousand messages."""
        fresh = self._state.live_count_from(self.cursor) - len(self._ahead)
        return max(fresh, 0) + len(self._returned)

    @property
    def unacked(self) -> int:
        """Messages that consumers hold."""
        return len(self._holders)

    def change(self, features: QueueFeatures) -> None:
        """Go by other features; the priorities of messages and consumers are as they were."""
        self._features = features

    @property
    def unseen_from(self) -> int:
        """No client was ever handed a message from here on."""
        return max(self.cursor, self._suspect_below, self._reach)

    def believe(self, unseen_from: int) -> None:
        """Take an earlier leader's word for that."""
        self._suspect_below = min(self._suspect_below, unseen_from)

    # Consumers

    def add(self, consumer: Consumer, *, takes_turns: bool = True) -> None:
        """Register `consumer`; one that takes no turns only holds what `take` gives it."""
        self.consumers[consumer.key] = consumer
        if takes_turns:
            left = self._left
            if not self._turns and left is not None and left.key != consumer.key:
                # Of queues with one consumer at a time, the next one goes on behind the last.
                consumer.newest = left.newest
            self._turns[consumer] = None

    def stop(self, consumer: Consumer) -> None:
        """Give the consumer nothing more.  What it holds stays with its channel."""
        self._turns.pop(consumer, None)
        if consumer.selection is not None:
            self.selections.leave(consumer.selection)
            consumer.selection = None

    def remove(self, consumer: Consumer) -> None:
        """Forget the consumer; what it holds is nobody else's until it is given back."""
        self.stop(consumer)
        self.consumers.pop(consumer.key, None)
        if self._left is None or consumer.newest >= self._left.newest:
            self._left = consumer

    @property
    def active(self) -> int:
        """How many consumers take turns."""
        return len(self._turns)

    @property
    def only_consumer(self) -> Consumer | None:
        """The one that takes turns; None if there is none, or another one."""
        return next(iter(self._turns)) if len(self._turns) == 1 else None

    def has_exclusive(self) -> bool:
        """Say whether a consumer has this queue for itself."""
        only = self.only_consumer
        return only is not None and only.exclusive

    def _served(self) -> Iterable[Consumer]:
        """Return who may get messages: all, or the single active one."""
        if not self._features.single_active:
            return self._turns
        waiting = (one for one in self.consumers.values() if one in self._turns)
        active = self.single.choose(waiting, self.now_ms)
        return () if active is None else (active,)

    # Messages with a life of their own

    @property
    def has_lives(self) -> bool:
        """Whether a message may expire, be delayed or have a priority."""
        return bool(self._state.traits or self._features.max_priority or self._alarms)

    @property
    def looked(self) -> int:
        """Of messages before this number it is known which are delayed."""
        return self._looked if self._is_look_cut else self._state.next

    def look(self, now_ms: int) -> None:
        """Note what came since the last look: when it is due, when it expires, how it ranks."""
        state, features = self._state, self._features
        behind = state.next
        if self._looked < state.next and (state.traits or features.max_priority):
            has_due, has_deadline = "due" in state.traits, "deadline" in state.traits
            for count, (sequence, _) in enumerate(state.live_from(self._looked)):
                if count == PART_MAX:
                    behind = sequence
                    break
                if has_deadline and (deadline := state.trait("deadline", sequence)):
                    heappush(self._alarms, (deadline, sequence, True))
                if has_due and (due := state.trait("due", sequence)) > now_ms:
                    heappush(self._alarms, (due, sequence, False))
                    self._delayed.add(sequence)
                    self._ahead.add(sequence)
                elif features.max_priority and sequence not in self._ahead:
                    self._file(sequence, delivered=False)
        self._looked = behind
        self._is_look_cut = behind < state.next
        self.is_behind = self._is_look_cut or self._are_alarms_cut
        if features.max_priority:
            self._pass_to(behind)

    def alarms(self, now_ms: int) -> list[int]:
        """Let what is due be ready; take out, as settling, and return what has expired."""
        expired = []
        left = PART_MAX
        while left and self._alarms and self._alarms[0][0] <= now_ms:
            left -= 1
            _, sequence, expires = heappop(self._alarms)
            if self._state.locate(sequence) is None:
                self._delayed.discard(sequence)
            elif not expires:
                if sequence in self._delayed and self._state.trait("due", sequence) <= now_ms:
                    self._delayed.remove(sequence)
                    self._return(sequence, delivered=sequence in self._state.returns)
            elif self.is_ready(sequence):
                self.withdraw((sequence,))  # at once: it may have several alarms
                expired.append(sequence)
        self._are_alarms_cut = not left
        self.is_behind = self._is_look_cut or self._are_alarms_cut
        return expired

    @property
    def next_alarm_ms(self) -> int | None:
        """When `alarms` should be called next; None: there is nothing to wait for."""
        return self._alarms[0][0] if self._alarms else None

    def is_ready(self, sequence: int) -> bool:
        """Say whether a live message is in nobody's hands."""
        if sequence >= self.cursor:
            return sequence not in self._ahead
        return sequence in self._returned

    @property
    def delayed_count(self) -> int:
        """How many messages wait until they are due."""
        return len(self._delayed)

    def delayed(self, count: int) -> list[int]:
        """Return the `count` messages that will be due first."""
        return first_due(self._alarms, self._delayed, self._state, count)

    def is_delayed(self, sequence: int) -> bool:
        """Say whether a live message waits until it is due."""
        return sequence in self._delayed

    def holder(self, sequence: int) -> Consumer | None:
        """Return who holds a message; None if nobody does."""
        return self._holders.get(sequence)

    def is_redelivered(self, sequence: int) -> bool:
        """Say whether a ready message will be delivered with the mark that it may be known."""
        is_suspect = sequence < self._suspect_below or sequence in self._seen
        return self._returned.get(sequence, is_suspect)

    def is_settling(self, sequence: int) -> bool:
        """Say whether the end, or the return, of a message is on its way through the log."""
        return sequence in self._settling

    def withdraw(self, sequences: Iterable[int]) -> None:
        """Take ready messages out: their end is decided, and on its way."""
        for sequence in sequences:
            if self._returned.pop(sequence, None) is None and sequence >= self.cursor:
                self._ahead.add(sequence)
            self._settling[sequence] = HERE

    def withdraw_delayed(self, sequences: Iterable[int]) -> None:
        """Take out delayed messages: they will not be due, for their end is on its way."""
        for sequence in sequences:
            self._delayed.discard(sequence)
            self._settling[sequence] = HERE

    def bring_back(self, sequences: Iterable[int], *, delivered: bool) -> None:
        """Make messages ready again whose end was not reached, or whose return is counted."""
        for sequence in sequences:
            if self._settling.pop(sequence, None) is not None:
                self._decided(sequence)
                self._return(sequence, delivered=delivered)

    def delay(self, sequences: Iterable[int]) -> None:
        """Let messages whose return is counted wait until they are due."""
        for sequence in sequences:
            if self._settling.pop(sequence, None) is not None:
                self._decided(sequence)
                self._delayed.add(sequence)
                heappush(self._alarms, (self._state.trait("due", sequence), sequence, False))

    def withdraw_excess(self) -> list[int]:
        """Take out, and return, the first ready messages that are too many: `PART_MAX` at most."""
        count_max, bytes_max = self._features.max_length, self._features.max_length_bytes
        count = 0 if count_max is None else self.ready - count_max
        size = 0 if bytes_max is None else self._state.body_bytes - self.other_bytes() - bytes_max
        excess: list[int] = []
        if count <= 0 and size <= 0:
            return excess
        for sequence in self.in_order():
            if (len(excess) >= count and size <= 0) or len(excess) == PART_MAX:
                break
            excess.append(sequence)
            size -= self._state.trait("body", sequence)
        self.withdraw(excess)
        if excess and excess[-1] >= self.cursor:
            # In `_ahead` they would count as not ready until the news comes that they are gone.
            self._pass_to(excess[-1] + 1)
        return excess

    def other_bytes(self, without: AbstractSet[int] = frozenset()) -> int:
        """Return the body bytes of the messages that aren't ready.  Costs a step for each."""
        others = {*self._holders, *self._settling, *self._delayed} - without
        return sum(self._state.trait("body", s) for s in others)

    def in_order(self) -> Iterator[int]:
        """Yield all ready messages in the order in which they would be delivered."""
        order, last = self._returned_order.copy(), (0, 0)
        while order:  # a heap: whoever wants the first few does not pay for all
            place = heappop(order)
            sequence = place[1]
            if place != last and sequence in self._returned and self._state.lives(sequence):
                yield sequence
            last = place
        for sequence, _ in self._state.live_from(self.cursor):
            if self._is_look_cut and sequence >= self._looked:
                return  # it may be delayed
            if sequence not in self._ahead:
                yield sequence

    # Messages

    def adopt(self, state: QueueState) -> None:
        """Go on with `state`, which came to be after this dispatcher of a queue without any."""
        self._state = state
        self._looked = 1

    def claim(self, consumer: Consumer, sequences: Iterable[int]) -> None:
        """Let `consumer` hold messages that it got from an earlier leader, where they are ready.

        Or where that one did not hear yet that it attached anew.
        """
        for sequence in sequences:
            holder = self._holders.get(sequence)
            if holder is not None:
                if holder.key != consumer.key:
                    continue
                holder.held.pop(sequence, None)
            elif sequence >= self.cursor:
                if sequence in self._ahead or self._state.locate(sequence) is None:
                    continue
                self._ahead.add(sequence)
            elif self._returned.pop(sequence, None) is None:
                continue
            self._hold(consumer, sequence)

    def release(self, sequences: Iterable[int]) -> None:
        """Note that the end of these messages is on its way: their holders get credit."""
        for sequence in sequences:
            holder = self._holders.pop(sequence, None)
            if holder is not None:
                holder.held.pop(sequence, None)
                self._marked.discard(sequence)
                self._settling[sequence] = holder.key[0]

    def settled(self, ranges: Iterable[Range]) -> None:
        """Note that these messages, alive until now, are gone."""
        for low, high in ranges:
            gone = range(low, high + 1)
            # Intersections, not a loop over all that went: mostly `release` was there before.
            self.release(self._holders.keys() & gone)
            for sequence in self._settling.keys() & gone:
                del self._settling[sequence]
            for sequence in self._returning.keys() & gone if self._returning else ():
                self._decided(sequence)
            for sequence in self._returned.keys() & gone if self._returned else ():
                del self._returned[sequence]
            if self._ahead:
                self._ahead.difference_update(gone)
            if self._delayed:
                self._delayed.difference_update(gone)
            if self._unseen:
                self._unseen.difference_update(gone)
            if self._seen:
                self._seen.difference_update(gone)
            if self.selections:
                self.selections.settled(gone)

    def written(self, consumer: Consumer, count: int, size_bytes: int) -> None:
        """Note that so much left for the consumer's socket."""
        consumer.unwritten -= count
        consumer.unwritten_bytes -= size_bytes

    def give_back(
        self, consumer: Consumer, sequences: Iterable[int], *, delivered: bool = True
    ) -> None:
        """Return messages that `consumer` holds to their original places.

        `delivered` is False when the client never saw them: they are not marked redelivered, unless
        they go to a consumer that has a later one by then. What was handed counts as
        unwritten until `written` is told, given back or not.
        """
        unseen: list[int] = []
        for sequence in sequences:
            if self._holders.get(sequence) is not consumer:
                continue
            del self._holders[sequence]
            consumer.held.pop(sequence, None)
            is_marked = sequence in self._marked
            self._marked.discard(sequence)
            self._return(sequence, delivered=delivered or is_marked)
            if not delivered:
                self._unseen.add(sequence)
                if sequence <= consumer.newest and not is_marked:
                    unseen.append(sequence)
        if consumer.newest in unseen:
            consumer.newest = min(unseen) - 1

    def take_back(
        self, consumer: Consumer, sequences: Iterable[int], *, returns: bool
    ) -> list[int]:
        """Take from `consumer` what it holds of these; they are settling until it is decided.

        returns: they will be ready again, as a rule: then the consumer gets no others meanwhile.
        """
        taken = [s for s in sequences if self._holders.get(s) is consumer]
        for sequence in taken:
            del self._holders[sequence]
            self._marked.discard(sequence)
            self._settling[sequence] = HERE
            if returns:
                self._returning[sequence] = consumer
            else:
                consumer.held.pop(sequence, None)
        return taken

    def _decided(self, sequence: int) -> None:
        consumer = self._returning.pop(sequence, None)
        if consumer is not None:
            consumer.held.pop(sequence, None)

    def lose_node(self, node: int) -> None:
        """Note that nothing that `node` said last is sure to reach the log: it may be no more.

        What it said to be settling is ready again, as what its consumers held is.  If it lives and
        the log does say so, `settled` takes the message from wherever it is then.
        """
        for sequence in [at for at, whose in self._settling.items() if whose == node]:
            del self._settling[sequence]
            self._return(sequence, delivered=True)

    def _return(self, sequence: int, *, delivered: bool) -> None:
        """Make a message that nobody holds any more ready, at its original place."""
        if "deadline" in self._state.traits and (
            deadline := self._state.trait("deadline", sequence)
        ):
            heappush(self._alarms, (deadline, sequence, True))
        if sequence >= self.cursor:
            self._ahead.discard(sequence)
            if delivered:
                self._seen.add(sequence)
            for selection in self.selections.values():
                selection.offer(sequence, 0)
        else:
            self._file(sequence, delivered=delivered)

    def _file(self, sequence: int, *, delivered: bool) -> None:
        """File a message among those that are ready out of the order in which they came."""
        self._returned[sequence] = delivered or sequence < self._suspect_below
        rank = 0
        if self._features.max_priority:
            rank = -self._state.trait("priority", sequence)
        heappush(self._returned_order, (rank, sequence))
        if self.selections:
            for selection in self.selections.values():
                selection.offer(sequence, rank)

    def ready_parts(self) -> list[Sequence[int]]:
        """Return sequence numbers among which are those of all ready messages, for a purge."""
        return [list(self._returned), range(self.cursor, self._state.next)]

    def ready_among(self, sequences: Sequence[int]) -> list[int]:
        """Return which of these messages are ready."""
        lives = self._state.lives
        return [s for s in sequences if self.is_ready(s) and lives(s)]

    def take(self, holder: Consumer) -> Delivery | None:
        """Hand one message to `holder` out of turn, as basic.get asks; None if none is ready."""
        for delivery in self._deliverable():
            return self._hand(holder, delivery)
        return None

    def dispatch(
        self, takes: Callable[[int], bool] = lambda _: True
    ) -> list[tuple[Consumer, list[Delivery]]]:
        """Hand ready messages to consumers with room: in turns, the highest priority first.

        To be called again if `is_round_over`.

        takes: whether a node may get any now.
        """
        if self.selections:
            self._prepare_selections()
        elif (
            self.cursor >= self._state.next
            and not self._returned_order
            and not self._features.single_active  # that one is chosen before there is anything
        ):
            self.is_round_over = False
            return []
        elif len(self._turns) == 1 and (fresh := self._take_fresh(takes)) is not None:
            return fresh
        rooms = {
            consumer: room
            for consumer in self._served()
            if (room := consumer.room()) > 0 and takes(consumer.key[0])
        }
        handed: dict[Consumer, list[Delivery]] = {}
        deliverable = self._deliverable()
        last: Consumer | None = None
        left_bytes = ROUND_BYTES
        while rooms:
            circle = deque(rooms)
            if len(circle) > 1:
                top = max(consumer.priority for consumer in rooms)
                circle = deque(consumer for consumer in rooms if consumer.priority == top)
            while circle:
                selection = circle[0].selection
                delivery = self._selected(selection) if selection else next(deliverable, None)
                if delivery is None:
                    if self.selections:  # there may be something for the others
                        del rooms[circle.popleft()]
                        continue
                    rooms.clear()
                    break
                last = circle[0]
                handed.setdefault(last, []).append(self._hand(last, delivery))
                rooms[last] -= 1
                if rooms[last] and last.unwritten_bytes < WINDOW_BYTES:
                    circle.rotate(-1)
                else:
                    circle.popleft()
                    del rooms[last]
                left_bytes -= delivery.location.size + ROUND_MESSAGE_BYTES
                if left_bytes <= 0:
                    rooms.clear()
                    break
        self.is_round_over = left_bytes <= 0
        if self.selections:
            self.is_round_over |= any(one.is_searching for one in self.selections.values())
        if last is not None and len(self._turns) > 1:
            self._pass_turns(last)
        return list(handed.items())

    def _prepare_selections(self) -> None:
        """Begin a round, and tidy up behind messages that were taken out of order."""
        self.selections.begin_round()
        self._pass_to(max(self.cursor, self._state.first))
        order = self._returned_order
        if len(order) > 2 * len(self._returned) + PART_MAX:
            self._returned_order = sorted({place for place in order if place[1] in self._returned})

    def _selected(self, selection: Selection) -> Delivery | None:
        """Return the next message that matches a selector, if it may be delivered now."""
        state = self._state
        sequence = selection.first(state, self.is_ready, is_ranked=self._features.max_priority > 0)
        if sequence is None or (location := state.locate(sequence)) is None:
            return None
        self._reach = max(self._reach, sequence + 1)
        if sequence >= state.mark:
            return None
        return Delivery(sequence, location, redelivered=self.is_redelivered(sequence))

    def _take_fresh(
        self, takes: Callable[[int], bool]
    ) -> list[tuple[Consumer, list[Delivery]]] | None:
        """Do as `dispatch` for one consumer and new messages, all at once; else return None."""
        first, state = self.cursor, self._state
        is_mixed = self._returned_order or self._ahead or self._seen or self._unseen
        if is_mixed or self._features.single_active or first < self._suspect_below:
            return None
        (consumer,) = self._turns
        self.is_round_over = False
        room = consumer.room()
        if not room or not takes(consumer.key[0]):
            return []
        locations = state.locations(first, min(first + room, state.next, state.mark))
        if not locations:
            return None
        deliveries = consumer.take_fresh(first, locations, self.now_ms)
        self.cursor += len(deliveries)
        if not consumer.no_ack:
            self._holders.update(dict.fromkeys(range(first, self.cursor), consumer))
        return [(consumer, deliveries)]

    def _pass_turns(self, last: Consumer) -> None:
        """Let the consumer behind `last` be the next one."""
        for consumer in list(self._turns):
            self._turns.move_to_end(consumer)
            if consumer is last:
                break

    def wants_mark(self, *, soon: bool = False) -> bool:
        """Say whether the mark (see `QueueState.mark`) should move on before it is reached."""
        near = self._state.mark - ((MARK_AHEAD + MARK_STEP) // 2 if soon else MARK_AHEAD)
        return self.cursor > near or self._reach > near

    def next_mark(self) -> int:
        """Return where the mark should be put."""
        return max(self.cursor, self._reach) + MARK_STEP

    def _deliverable(self) -> Iterator[Delivery]:
        """Yield ready messages in order; what was yielded last is ready until it is handed."""
        while self._returned_order:
            sequence = self._returned_order[0][1]
            redelivered = self._returned.get(sequence)
            if redelivered is None:
                heappop(self._returned_order)
                continue
            location = self._state.locate(sequence)
            if location is None:
                # Gone, and the effect that says so is still in the mailbox.
                heappop(self._returned_order)
                continue
            if sequence >= self._state.mark:
                return  # of a queue with priorities: nothing of it was delivered before
            yield Delivery(sequence, location, redelivered=redelivered)
        for sequence, location in self._state.live_from(self.cursor):
            if sequence in self._ahead:
                continue
            if sequence >= self._state.mark:
                # All below is handed out or gone, perhaps by another leader's doing: if the
                # cursor stayed there, the mark would seem to be far ahead, and never be moved.
                self._pass_to(sequence)
                return
            is_suspect = sequence < self._suspect_below or sequence in self._seen
            yield Delivery(sequence, location, redelivered=is_suspect)
        if len(self._ahead) > SKIPPED_MAX:  # or each round would walk over all delayed messages
            self._pass_to(self._state.next)

    def _hand(self, consumer: Consumer, delivery: Delivery) -> Delivery:
        sequence = delivery.sequence
        if sequence < self.cursor:
            del self._returned[sequence]
        elif consumer.selection is not None:
            self._ahead.add(sequence)
        else:
            if self._ahead:
                self._pass_to(sequence)
            self.cursor = sequence + 1
        if sequence in self._unseen:
            self._unseen.remove(sequence)
            # Unmarked, it would be out of order there; by priorities there is no such order.
            is_passed = sequence < consumer.newest and not self._features.max_priority
            delivery = delivery._replace(redelivered=delivery.redelivered or is_passed)
        if not delivery.redelivered:
            consumer.newest = max(consumer.newest, sequence)
        elif not consumer.no_ack:
            self._marked.add(sequence)
        consumer.unwritten += 1
        consumer.unwritten_bytes += delivery.location.size
        if not consumer.no_ack:
            self._hold(consumer, sequence)
        return delivery

    def _pass_to(self, sequence: int) -> None:
        """Move the cursor to `sequence`: nothing before it is fresh."""
        if self._ahead:
            # What the cursor passes is in no structure from now on but `_holders`.
            passed = range(self.cursor, sequence)
            self._ahead -= {s for s in min(passed, self._ahead, key=len) if s < sequence}
        self.cursor = sequence

    def _hold(self, consumer: Consumer, sequence: int) -> None:
        self._holders[sequence] = consumer
        consumer.held[sequence] = self.now_ms
