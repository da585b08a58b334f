"""Back-pressure on one publisher: its socket is not read while the broker has enough of it.

It stops for three reasons: an alarm, too much of this publisher under way, and too much of all
publishers together (see `budget`).

Besides, a publisher whose messages all go to one queue waits a moment now and then for consumers
that work and are behind (see `publishing.lag`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from leveret.amqp import errors
from leveret.broker.publishing.budget import Budget

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.broker.publishing.lag import Lag
    from leveret.broker.publishing.run import PublishRun

IN_FLIGHT_BYTES_MAX: Final = 8 << 20
"""The default of `limits.in_flight_bytes`."""

SILENT_BEATS_MAX: Final = 5
"""Half heartbeat intervals without a sign of life after which a client is given up."""

LOOK_EVERY_S: Final = 5.0
"""How often a message that is not whole is looked at."""

LOOKS_MAX: Final = 3
"""Looks without progress after which its connection is closed."""

TURN_BYTES_MIN: Final = 1 << 20
"""What must come between two looks of a message for which others have to wait."""

UNFINISHED_BYTES: Final = 64 * 1024
"""Less of an unfinished message holds nobody up."""

PATIENCE_S: Final = 0.005
"""How long a publisher waits at a time for consumers that are behind."""

PATIENT_AFTER: Final = 50
"""Messages between two such waits: 10,000 a second go on in any case."""


class Flow:
    """What a connection published and the queues have not taken, and whether to read on."""

    def __init__(
        self, in_flight_bytes_max: int = IN_FLIGHT_BYTES_MAX, *, budget: Budget | None = None
    ) -> None:
        """Stop reading above so many bytes under way, and go on at half of it.

        budget: that of all connections; None: one of its own.
        """
        self.in_flight_bytes_max = in_flight_bytes_max
        self.budget = Budget() if budget is None else budget
        self.received_bytes = 0
        """All that the client has sent."""
        self.in_flight_bytes = 0
        self.publishes = False
        """Whether it is a publisher; others are read however much is under way."""
        self.begins_to_publish: Callable[[], None] = lambda: None
        """Called when it becomes one."""
        self._counted_bytes = 0
        """What of the budget is given back here, and not by a run that comes home."""
        self._queued_bytes = 0
        self.unfinished_bytes = 0
        """What is here of messages that are not whole yet."""
        self.begins_message: Callable[[], None] = lambda: None
        """Called when such a message is to be looked at by `is_stalled`, until there is none."""
        self._is_watched = False
        self._seen_bytes = 0
        self._had_turn = False
        self._still_looks = 0
        self._held_bytes = 0
        self._is_blocked = False
        self._is_stopped = False
        """By an alarm, or by what is under way of this publisher; `_go` tells the end."""
        self._is_waiting = False
        self.silent_beats = 0
        """Looks of `is_silent` since the client sent something, which whoever reads sets to 0."""
        self.lag: Lag | None = None
        """Of the queue that got the last messages, if its consumers are behind."""
        self._behind = 0
        """The last messages that all went to queues that are behind."""
        self._go = trio.Event()
        self._go.set()

    def published(self, size_bytes: int) -> None:
        """Count what came in."""
        self._counted_bytes += size_bytes
        self.budget.take(size_bytes)
        self._count(size_bytes)

    def kept(self, size_bytes: int, *, is_published: bool) -> None:
        """Count what a channel keeps until an operation is done; then it is taken.

        is_published: a message. Who acknowledges is no publisher, whom an alarm may stop.
        """
        self.published(size_bytes)
        if is_published:
            self._note_publisher()

    def taken(self, size_bytes: int) -> None:
        """Count what was handled of it."""
        self._counted_bytes -= size_bytes
        self.budget.give(size_bytes)
        self.in_flight_bytes -= size_bytes
        if self._is_stopped:
            self._look()

    def enqueue(self, size_bytes: int) -> None:
        """Count input that has to wait for this connection's actor, or for its earlier requests."""
        self._queued_bytes += size_bytes
        self.budget.queued_bytes += size_bytes
        self._count(size_bytes)
        if self.budget.queued_bytes > self.budget.bytes_max:
            self._stop()

    def dequeue(self, size_bytes: int) -> None:
        """Count such input as handled."""
        self._queued_bytes -= size_bytes
        self.budget.queued_bytes -= size_bytes
        self.in_flight_bytes -= size_bytes
        if self._is_stopped:
            self._look()

    def sent(self, run: PublishRun) -> None:
        """Count a run that the queues have not taken yet."""
        run.flow_bytes = run.counted_bytes = size_bytes = run.cost_bytes
        run.budget, run.copied = self.budget, self._count
        self._still_looks = 0  # what is unfinished at the next look may be another message
        self.budget.take(size_bytes)
        self.in_flight_bytes += size_bytes
        if self.in_flight_bytes > self.in_flight_bytes_max:
            self._stop()
        if not self.publishes:
            self._note_publisher()

    def came_home(self, run: PublishRun) -> None:
        """Count a run that the queues have."""
        self.in_flight_bytes -= run.flow_bytes
        if self._is_stopped:
            self._look()
        self.lag = run.lag
        self._behind = 0 if run.lag is None else self._behind + len(run.records)

    @property
    def is_held_back(self) -> bool:
        """Whether the node has stopped reading from this publisher."""
        return self._is_stopped or self._is_waiting

    @property
    def held_bytes(self) -> int:
        """Bytes in transactions. They do not stop the reading: behind them comes the commit."""
        return self._held_bytes

    def held(self, size_bytes: int) -> None:
        """Count bytes that wait for tx.commit."""
        self._held_bytes += size_bytes
        self.budget.held_bytes += size_bytes
        self._note_publisher()

    def unheld(self, size_bytes: int) -> None:
        """Count bytes that wait for no tx.commit any more."""
        self._held_bytes -= size_bytes
        self.budget.held_bytes -= size_bytes

    def check_held(self) -> None:
        """Let a transaction hold one more run of publishes.

        Raises:
            AmqpError: 406, the connection's transactions hold too much already.
        """
        if self._held_bytes > self.in_flight_bytes_max:
            raise errors.precondition_failed(
                f"the open transactions of this connection hold {self._held_bytes} bytes, above"
                f" limits.in_flight_bytes ({self.in_flight_bytes_max}): commit more often"
            )
        if self.budget.held_bytes > self.budget.bytes_max:
            raise errors.precondition_failed(
                f"the open transactions of all connections hold {self.budget.held_bytes} bytes,"
                f" above limits.in_flight_bytes_total ({self.budget.bytes_max}): commit more"
                " often"
            )

    def assembles(self, unfinished_bytes: int) -> None:
        """Note what is here of messages that are not whole yet."""
        if unfinished_bytes == self.unfinished_bytes:
            return
        self.budget.assembles(self, unfinished_bytes - self.unfinished_bytes)
        self.unfinished_bytes = unfinished_bytes
        if not self._is_watched:
            self._is_watched = True
            self._still_looks = 0
            self.begins_message()

    def is_stalled(self) -> bool | None:
        """Say whether a message makes no progress; None: there is none that is not whole.

        While its client is not read, it is given the time; but an alarm would not end as long as
        unfinished messages are what fills the memory.
        """
        if not self.unfinished_bytes:
            self._is_watched = False
            return None
        grown = self.unfinished_bytes - self._seen_bytes
        self._seen_bytes = self.unfinished_bytes
        had_turn, self._had_turn = self._had_turn, self.budget.is_turn_of(self)
        is_large = self.unfinished_bytes > self.in_flight_bytes_max
        if (self._is_stopped or self._is_waiting) and not (self._is_blocked and is_large):
            self._still_looks = 0
            return False
        if had_turn and self._had_turn and 0 <= grown < TURN_BYTES_MIN:
            return True
        self._still_looks = 0 if grown else self._still_looks + 1
        return self._still_looks >= LOOKS_MAX

    def block(self, *, blocked: bool) -> None:
        """Stop reading from a publisher while an alarm lasts."""
        self._is_blocked = blocked
        if blocked:
            self._stop()
        self._look()

    async def go(self) -> None:
        """Wait until the socket may be read; a checkpoint only if it may not."""
        if self.lag is not None and self.lag.is_behind and self._behind >= PATIENT_AFTER:
            self._behind = 0
            with trio.move_on_after(PATIENCE_S):
                await self.lag.caught_up()
        while self._is_stopped or (
            (self.budget.is_spent or self.unfinished_bytes >= UNFINISHED_BYTES)
            and not self._has_room()
        ):
            self._is_waiting = True
            await self._go.wait()
            if not self._has_room():
                if self.budget.is_spent:
                    await self.budget.room()
                else:
                    await self.budget.turn(self)
        self._is_waiting = False

    def close(self) -> None:
        """Give back what no run will: the connection is at its end."""
        self.assembles(0)
        self.budget.end_turn(self)
        self.unheld(self._held_bytes)
        self.dequeue(self._queued_bytes)
        self.budget.give(self._counted_bytes)
        self._counted_bytes = 0

    def is_silent(self) -> bool:
        """Say whether the client missed its heartbeats; asked twice an interval.

        While its socket is not read, nothing can be heard of it, and it is given the time.
        """
        is_read = not (self._is_stopped or self._is_waiting)
        self.silent_beats = self.silent_beats + 1 if is_read else 0
        return self.silent_beats > SILENT_BEATS_MAX

    def _count(self, size_bytes: int) -> None:
        self.in_flight_bytes += size_bytes
        if self.in_flight_bytes > self.in_flight_bytes_max:
            self._stop()

    def _note_publisher(self) -> None:
        if not self.publishes:
            self.publishes = True
            self.begins_to_publish()

    def _has_room(self) -> bool:
        if self.budget.is_spent and (self.publishes or self.unfinished_bytes):
            return False
        return self.unfinished_bytes < UNFINISHED_BYTES or self.budget.may_assemble(self)

    def _stop(self) -> None:
        if not self._is_stopped:
            self._is_stopped = True
            self._go = trio.Event()

    def _look(self) -> None:
        if not self._is_blocked and self.in_flight_bytes <= self.in_flight_bytes_max // 2:
            self._is_stopped = False
            self._go.set()
