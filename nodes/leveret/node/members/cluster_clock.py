"""The cluster's time, on which a majority of the nodes' wall clocks agrees.

A node counts time on its monotonic clock. It corrects the result only if a majority of the wall
clocks is certainly ahead of it, or certainly behind it. A single node is its own majority.

Each time is kept as an *offset*: its distance from this node's monotonic clock, in milliseconds.

Spec: docs/internals/time.md.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

import trio

from leveret.actors import current_turn
from leveret.consensus import SLEW_RATE
from leveret.transport import Format, Identity, NodeId, Peers

log = logging.getLogger(__name__)

CHANNEL: Final = "clock"
POLL_INTERVAL_S: Final = 5.0
UNSET_POLL_INTERVAL_S: Final = 0.2
TOLERANCE_MS: Final = 2_000
"""Clocks that differ by no more than this agree."""
SLEW_MAX_MS: Final = 600_000
"""A larger correction is applied at once: the machines have slept, or have had their time set."""


class Interval(NamedTuple):
    """The bounds of a clock's offset. They are one round trip apart, however slow the link is."""

    low: float
    high: float


class ClusterClock:
    """This node's view of the cluster's time.

    is_set: fires when the node has learned the time. Until then, `now_ms` is only its own guess.
    problem: says what is wrong with this node's wall clock, if anything.
    """

    def __init__(self, me: Identity, peers: Peers, wall_clock_ms: Callable[[], int]) -> None:
        self._me, self._peers, self._wall_clock_ms = me, peers, wall_clock_ms
        self._members: Callable[[], Collection[NodeId]] = tuple
        self._voters: Callable[[], Collection[NodeId]] = tuple
        self._turn = current_turn()
        self._read_s = self._round_started_s = trio.current_time()
        self._offset = self._target = self._own_offset = wall_clock_ms() - self._read_s * 1000
        self._samples: dict[NodeId, Interval] = {}
        """The wall clocks in this round. Older ones would let errors in turn form a majority."""
        self.is_set = trio.Event()
        self.problem = ""
        peers.on_message(CHANNEL, self._receive)
        peers.on_up(lambda _: self._poll())

    def start(
        self, *, members: Callable[[], Collection[NodeId]], voters: Callable[[], Collection[NodeId]]
    ) -> None:
        """Name the nodes whose majority corrects the time, and those whose majority can set it."""
        self._members, self._voters = members, voters
        self._poll()

    async def run(self) -> None:
        """Compare the clocks periodically, until cancelled."""
        while True:
            await trio.sleep(POLL_INTERVAL_S if self.is_set.is_set() else UNSET_POLL_INTERVAL_S)
            # A round stays open until a majority has answered, so that slow links count, too.
            members = self._members()
            is_complete = 2 * len(self._samples_of(members)) > len(members)
            self._poll(is_new_round=is_complete and self.is_set.is_set())

    def now_ms(self) -> int:
        """Return the milliseconds since 1970. Only a large correction makes them decrease."""
        now_s = self._turn.now_s()
        if now_s != self._read_s or not self._turn.is_running:
            if error := self._target - self._offset:
                step = (now_s - self._read_s) * 1000 * SLEW_RATE
                self._offset += step if error > step else max(error, -step)
            self._read_s = now_s
            jump_ms = self._wall_clock_ms() - now_s * 1000 - self._own_offset
            if not -TOLERANCE_MS <= jump_ms <= TOLERANCE_MS:
                self._poll(is_new_round=True)
        return int(now_s * 1000 + self._offset)

    def _poll(self, *, is_new_round: bool = False) -> None:
        now_s = trio.current_time()
        own = self._wall_clock_ms() - now_s * 1000
        if abs(jump_ms := own - self._own_offset) > TOLERANCE_MS:
            is_new_round = True
            fields = {"node": self._me.name, "seconds": round(jump_ms / 1000)}
            log.warning("the clock of this node has jumped", extra=fields)
        if is_new_round:
            self._round_started_s, self._samples = now_s, {}
        self._own_offset, self._samples[self._me.node] = own, Interval(own, own)
        for node in sorted({self._me.node, *self._peers.up_nodes}):
            if self._peers.newest_format(node) < Format.CLUSTER_CLOCK:
                self._set(Interval(own, own))  # an older release would never answer
            else:
                self._peers.send(node, CHANNEL, (now_s,))
        self._update(None)

    def _receive(self, node: NodeId, message: object) -> None:
        now_ms = self.now_ms()
        match message:
            case (float(asked_s),):
                answer = asked_s, self._wall_clock_ms(), now_ms, self.is_set.is_set()
                self._peers.send(node, CHANNEL, answer)
            case (float(asked_s), int(wall_ms), int(time_ms), is_set):
                if asked_s >= self._round_started_s:
                    self._samples[node] = _measure(wall_ms, asked_s)
                    self._update(_measure(time_ms, asked_s) if is_set else None)

    def _update(self, peer_time: Interval | None) -> None:
        """Act on the samples. `peer_time` is the cluster's time according to a running node."""
        if not self.is_set.is_set():
            if (first_time := peer_time or self._find_first_time()) is None:
                return
            self._set(first_time)
        members = self._members()
        formats = map(self._peers.newest_format, members)
        older_count = sum(0 < one < Format.CLUSTER_CLOCK for one in formats)
        if older_count and 2 * older_count >= len(members):
            members = [self._me.node]  # No majority can answer, so an error would stay.
        samples, quorum = self._samples_of(members), len(members) // 2 + 1
        if len(samples) < quorum:
            return
        earliest = sorted(one.low for one in samples)[-quorum]
        latest = sorted(one.high for one in samples)[quorum - 1]
        self._target = min(max(self._target, earliest), latest)
        if abs(self._target - self._offset) > SLEW_MAX_MS:
            self._offset = self._target
        elif peer_time is not None:  # catch up, if this machine alone has slept
            self._offset = max(self._offset, min(peer_time.low, earliest))
        error_ms = self._own_offset - self._target
        side = "ahead of" if error_ms > 0 else "behind"
        text = f"is {abs(error_ms) / 1000:,.0f} s {side} the cluster's time, so it is ignored"
        self._report(text if abs(error_ms) > TOLERANCE_MS else "")

    def _find_first_time(self) -> Interval | None:
        """Return the voters' median time, unless a missing voter has to settle a disagreement."""
        voters = self._voters()
        samples, quorum = self._samples_of(voters), len(voters) // 2 + 1
        if len(samples) < quorum:
            return None
        if len(samples) == len(voters) or any(
            sum(low <= one.low <= high + TOLERANCE_MS for low, high in samples) >= quorum
            for one in samples
        ):
            return Interval(*(sorted(bounds)[-quorum] for bounds in zip(*samples, strict=True)))
        self._report("and those of the other running nodes disagree, so it waits for another node")
        return None

    def _samples_of(self, nodes: Collection[NodeId]) -> list[Interval]:
        return [sample for node, sample in self._samples.items() if node in nodes]

    def _set(self, time: Interval) -> None:
        if not self.is_set.is_set():
            is_plausible = time.low <= self._own_offset <= time.high
            self._offset = self._target = self._own_offset if is_plausible else time.low
            self.problem = ""
            self.is_set.set()

    def _report(self, text: str) -> None:
        if text and not self.problem:
            log.warning("the clock of %s %s; check NTP on the machines", self._me.name, text)
        elif self.problem and not text:
            log.info("the clock of %s agrees with the cluster's time again", self._me.name)
        self.problem = text and f"The clock of {self._me.name} {text}."


def _measure(time_ms: int, asked_s: float) -> Interval:
    """Return the offset of a clock that showed `time_ms` at some moment since `asked_s`."""
    return Interval(time_ms - trio.current_time() * 1000, time_ms + 1 - asked_s * 1000)
