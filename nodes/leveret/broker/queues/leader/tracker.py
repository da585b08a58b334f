"""Tracks the state of each message of a queue, on the queue's leader.

This module only keeps books in memory. A new leader rebuilds them from the replicated state.

Every live message is in exactly one place: *fresh* (from the cursor on, not handed out in this
leadership), *returned* (handed out and given back), *held* by a consumer, *delayed*, or *settling*:
a node said that its end is on the way through the log.  What is fresh is not counted here but read
from the state: that one may be ahead of the effects told so far.

A queue with priorities has nothing fresh: what comes is filed among the returned ones at once.

A consumer with a selector takes messages out of order (see `selection`). It doesn't move the
cursor, so the messages that it skips stay fresh.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from heapq import heappop, heappush, nsmallest
from typing import Final

from leveret.broker.queues.features import QueueFeatures
from leveret.broker.queues.replicated.state import QueueState, Range

from .chores import PART_MAX
from .consumer import Consumer, Delivery
from .selection import Selection, Selections

SKIPPED_MAX: Final = 100
MARK_AHEAD: Final = 500
"""When fewer messages than this may still be delivered below the mark, it is moved on."""

MARK_STEP: Final = 1_000
"""How far ahead of the cursor the mark is put: after a change of leader at most this many of the
queue's messages count as redelivered that never were delivered."""

HERE: Final = 0
"""In the place of a node: the leader itself says that a message is settling."""


class MessageTracker:
    """Knows which messages are ready, held, delayed or settling, and which one is next."""

    def __init__(self, state: QueueState, *, features: QueueFeatures) -> None:
        self.state = state
        self.features = features
        self._looked = 1
        """Before this, what has a life of its own is noted."""
        self._is_look_cut = False
        self._are_alarms_cut = False
        self.is_behind = False
        """Some messages were not looked at yet, or may be there though their time is over: nothing
        is to be handed out. `look` and `alarms` deal with `PART_MAX` at a time."""
        self._alarms: list[tuple[int, int, bool]] = []
        """A heap of when (ms) a message is due or expires, its number, and whether it expires."""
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
        self.returned_order: list[tuple[int, int]] = []
        """A heap of the keys of `_returned`, by rank, with some that are no longer in it."""
        self._unseen: set[int] = set()
        """Some of `_returned` that were handed to a consumer whose client never saw them."""
        self._holders: dict[int, Consumer] = {}
        self._marked: set[int] = set()
        """Held messages that somebody may have seen before, though their holder may not."""
        self._settling: dict[int, int] = {}
        """The node whose word is awaited for each settling message."""
        self._returning: dict[int, Consumer] = {}
        """Who gave a settling message back, and keeps its credit for it."""
        self.now_ms = 0
        """The time of the leader's clock, for who asks since when a consumer holds a message."""

    def adopt(self, state: QueueState) -> None:
        """Go on with `state`, which came to be after this tracker of a queue without any."""
        self.state = state
        self._looked = 1

    def change(self, features: QueueFeatures) -> None:
        """Go by other features; the priorities of messages and consumers are as they were."""
        self.features = features

    # Queries

    @property
    def ready(self) -> int:
        """Messages that no consumer holds.  Costs a step a thousand messages."""
        fresh = self.state.live_count_from(self.cursor) - len(self._ahead)
        return max(fresh, 0) + len(self._returned)

    @property
    def ready_bytes(self) -> int:
        """Body bytes of the ready messages, if the queue measures them; see `other_bytes`."""
        return self.state.body_bytes - self.other_bytes()

    def other_bytes(self, without: AbstractSet[int] = frozenset()) -> int:
        """Return the body bytes of the messages that aren't ready.  Costs a step for each."""
        others = {*self._holders, *self._settling, *self._delayed} - without
        return sum(self.state.trait("body", s) for s in others)

    @property
    def unacked(self) -> int:
        """Messages that consumers hold."""
        return len(self._holders)

    def is_ready(self, sequence: int) -> bool:
        """Say whether a live message is in nobody's hands."""
        if sequence >= self.cursor:
            return sequence not in self._ahead
        return sequence in self._returned

    def holder(self, sequence: int) -> Consumer | None:
        """Return who holds a message; None if nobody does."""
        return self._holders.get(sequence)

    def is_settling(self, sequence: int) -> bool:
        """Say whether the end, or the return, of a message is on its way through the log."""
        return sequence in self._settling

    def is_redelivered(self, sequence: int) -> bool:
        """Say whether a ready message will be delivered with the mark that it may be known."""
        is_suspect = sequence < self._suspect_below or sequence in self._seen
        return self._returned.get(sequence, is_suspect)

    def in_order(self) -> Iterator[int]:
        """Yield all ready messages in the order in which they would be delivered."""
        order, last = self.returned_order.copy(), (0, 0)
        while order:  # a heap: whoever wants the first few does not pay for all
            place = heappop(order)
            sequence = place[1]
            if place != last and sequence in self._returned and self.state.lives(sequence):
                yield sequence
            last = place
        for sequence, _ in self.state.live_from(self.cursor):
            if self._is_look_cut and sequence >= self._looked:
                return  # it may be delayed
            if sequence not in self._ahead:
                yield sequence

    def ready_parts(self) -> list[Sequence[int]]:
        """Return sequence numbers among which are those of all ready messages, for a purge."""
        return [list(self._returned), range(self.cursor, self.state.next)]

    def ready_among(self, sequences: Sequence[int]) -> list[int]:
        """Return which of these messages are ready."""
        lives = self.state.lives
        return [s for s in sequences if self.is_ready(s) and lives(s)]

    # Delays, expiry and priorities

    @property
    def has_lives(self) -> bool:
        """Whether a message may expire, be delayed or have a priority."""
        return bool(self.state.traits or self.features.max_priority or self._alarms)

    @property
    def looked(self) -> int:
        """Of messages before this number it is known which are delayed."""
        return self._looked if self._is_look_cut else self.state.next

    def look(self, now_ms: int) -> None:
        """Note what came since the last look: when it is due, when it expires, how it ranks."""
        state, features = self.state, self.features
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
            if self.state.locate(sequence) is None:
                self._delayed.discard(sequence)
            elif not expires:
                if sequence in self._delayed and self.state.trait("due", sequence) <= now_ms:
                    self._delayed.remove(sequence)
                    self._return(sequence, delivered=sequence in self.state.returns)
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

    @property
    def delayed_count(self) -> int:
        """How many messages wait until they are due."""
        return len(self._delayed)

    def delayed(self, count: int) -> list[int]:
        """Return the `count` messages that will be due first.

        The alarms are a heap, so this takes few steps, unless many messages expire before them.
        """
        alarms, delayed, state = self._alarms, self._delayed, self.state
        found: dict[int, None] = {}
        ahead = [(alarms[0], 0)] if alarms else []
        steps = 0
        while ahead and len(found) < min(count, len(delayed)):
            steps += 1
            if steps > len(delayed):
                return nsmallest(count, delayed, key=lambda s: (state.trait("due", s), s))
            (due, sequence, expires), place = heappop(ahead)
            if not expires and sequence in delayed and due == state.trait("due", sequence):
                found[sequence] = None
            for below in range(2 * place + 1, min(2 * place + 3, len(alarms))):
                heappush(ahead, (alarms[below], below))
        return list(found)

    def is_delayed(self, sequence: int) -> bool:
        """Say whether a live message waits until it is due."""
        return sequence in self._delayed

    # The redelivery watermark

    @property
    def unseen_from(self) -> int:
        """No client was ever handed a message from here on."""
        return max(self.cursor, self._suspect_below, self._reach)

    def believe(self, unseen_from: int) -> None:
        """Take an earlier leader's word for that."""
        self._suspect_below = min(self._suspect_below, unseen_from)

    def wants_mark(self, *, soon: bool = False) -> bool:
        """Say whether the mark (see `QueueState.mark`) should move on before it is reached."""
        near = self.state.mark - ((MARK_AHEAD + MARK_STEP) // 2 if soon else MARK_AHEAD)
        return self.cursor > near or self._reach > near

    def next_mark(self) -> int:
        """Return where the mark should be put."""
        return max(self.cursor, self._reach) + MARK_STEP

    # From ready to held

    def deliverable(self) -> Iterator[Delivery]:
        """Yield ready messages in order; what was yielded last is ready until it is handed."""
        while self.returned_order:
            sequence = self.returned_order[0][1]
            redelivered = self._returned.get(sequence)
            if redelivered is None:
                heappop(self.returned_order)
                continue
            location = self.state.locate(sequence)
            if location is None:
                # Gone, and the effect that says so is still in the mailbox.
                heappop(self.returned_order)
                continue
            if sequence >= self.state.mark:
                return  # of a queue with priorities: nothing of it was delivered before
            yield Delivery(sequence, location, redelivered=redelivered)
        for sequence, location in self.state.live_from(self.cursor):
            if sequence in self._ahead:
                continue
            if sequence >= self.state.mark:
                # All below is handed out or gone, perhaps by another leader's doing: if the
                # cursor stayed there, the mark would seem to be far ahead, and never be moved.
                self._pass_to(sequence)
                return
            is_suspect = sequence < self._suspect_below or sequence in self._seen
            yield Delivery(sequence, location, redelivered=is_suspect)
        if len(self._ahead) > SKIPPED_MAX:  # or each round would walk over all delayed messages
            self._pass_to(self.state.next)

    def prepare_selections(self) -> None:
        """Begin a round, and tidy up behind messages that were taken out of order."""
        self.selections.begin_round()
        self._pass_to(max(self.cursor, self.state.first))
        order = self.returned_order
        if len(order) > 2 * len(self._returned) + PART_MAX:
            self.returned_order = sorted({place for place in order if place[1] in self._returned})

    def selected(self, selection: Selection) -> Delivery | None:
        """Return the next message that matches a selector, if it may be delivered now."""
        state = self.state
        sequence = selection.first(state, self.is_ready, is_ranked=self.features.max_priority > 0)
        if sequence is None or (location := state.locate(sequence)) is None:
            return None
        self._reach = max(self._reach, sequence + 1)
        if sequence >= state.mark:
            return None
        return Delivery(sequence, location, redelivered=self.is_redelivered(sequence))

    def take(self, holder: Consumer) -> Delivery | None:
        """Hand one message to `holder` out of turn, as basic.get asks; None if none is ready."""
        for delivery in self.deliverable():
            return self.hand(holder, delivery)
        return None

    def take_fresh(
        self, consumer: Consumer, takes: Callable[[int], bool]
    ) -> list[tuple[Consumer, list[Delivery]]] | None:
        """Hand out new messages to the only consumer in one step; None if that isn't possible."""
        first, state = self.cursor, self.state
        is_mixed = self.returned_order or self._ahead or self._seen or self._unseen
        if is_mixed or first < self._suspect_below:
            return None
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

    def hand(self, consumer: Consumer, delivery: Delivery) -> Delivery:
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
            is_passed = sequence < consumer.newest and not self.features.max_priority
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
                if sequence in self._ahead or self.state.locate(sequence) is None:
                    continue
                self._ahead.add(sequence)
            elif self._returned.pop(sequence, None) is None:
                continue
            self._hold(consumer, sequence)

    def _hold(self, consumer: Consumer, sequence: int) -> None:
        self._holders[sequence] = consumer
        consumer.held[sequence] = self.now_ms

    def _pass_to(self, sequence: int) -> None:
        """Move the cursor to `sequence`: nothing before it is fresh."""
        if self._ahead:
            # What the cursor passes is in no structure from now on but `_holders`.
            passed = range(self.cursor, sequence)
            self._ahead -= {s for s in min(passed, self._ahead, key=len) if s < sequence}
        self.cursor = sequence

    # Settling

    def release(self, sequences: Iterable[int]) -> None:
        """Note that the end of these messages is on its way: their holders get credit."""
        for sequence in sequences:
            holder = self._holders.pop(sequence, None)
            if holder is not None:
                holder.held.pop(sequence, None)
                self._marked.discard(sequence)
                self._settling[sequence] = holder.key[0]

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

    def withdraw_excess(self) -> list[int]:
        """Take out, and return, the first ready messages that are too many: `PART_MAX` at most."""
        count_max, bytes_max = self.features.max_length, self.features.max_length_bytes
        count = 0 if count_max is None else self.ready - count_max
        size = 0 if bytes_max is None else self.ready_bytes - bytes_max
        excess: list[int] = []
        if count <= 0 and size <= 0:
            return excess
        for sequence in self.in_order():
            if (len(excess) >= count and size <= 0) or len(excess) == PART_MAX:
                break
            excess.append(sequence)
            size -= self.state.trait("body", sequence)
        self.withdraw(excess)
        if excess and excess[-1] >= self.cursor:
            # In `_ahead` they would count as not ready until the news comes that they are gone.
            self._pass_to(excess[-1] + 1)
        return excess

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

    def _decided(self, sequence: int) -> None:
        consumer = self._returning.pop(sequence, None)
        if consumer is not None:
            consumer.held.pop(sequence, None)

    # Back to ready

    def give_back(
        self, consumer: Consumer, sequences: Iterable[int], *, delivered: bool = True
    ) -> None:
        """Return messages that `consumer` holds to their original places.

        `delivered` is False when the client never saw them: they are not marked redelivered, unless
        they go to a consumer that has a later one by then. What was handed counts as
        unwritten until `Dispatcher.written` is told, given back or not.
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
                heappush(self._alarms, (self.state.trait("due", sequence), sequence, False))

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
        if "deadline" in self.state.traits and (deadline := self.state.trait("deadline", sequence)):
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
        if self.features.max_priority:
            rank = -self.state.trait("priority", sequence)
        heappush(self.returned_order, (rank, sequence))
        if self.selections:
            for selection in self.selections.values():
                selection.offer(sequence, rank)
