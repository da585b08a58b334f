"""The logs of queues that are not replicated: they live on one node, their home.

The queue's actor does not know the difference: a command is applied by the same machine, at once
at home, over the link from elsewhere.  Nothing here survives the home node, by definition.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from leveret.broker.queues.protocol import Apply
from leveret.broker.queues.replicated.machine import GONE, OK, Effect, ShardMachine, mark
from leveret.broker.queues.replicated.state import QueueState
from leveret.broker.queues.seams import UNREACHABLE
from leveret.consensus import Durability

SWEEP_ENTRIES: Final = 256
"""Entries are looked through for dead ones when so many came since, and as many as lived."""
SWEEP_BYTES: Final = 4 << 20
"""Likewise when there may be so many dead bytes, and as many as live: an entry may be large."""
RELEASED_BYTES_MAX: Final = 64 << 20
"""Of the messages that wait for a queue's home node without their publishers."""


class HomeLog:
    """A transient queue's messages, in the memory of its home node."""

    leader: int
    is_durable = False
    is_leader = True
    reign = term = 0

    def __init__(
        self,
        uid: int,
        node: int,
        *,
        applied: Callable[[list[Effect]], None],
        now_ms: Callable[[], int],
    ) -> None:
        self.leader = node
        self.now_ms = now_ms
        self._uid = uid
        self._machine = ShardMachine()
        self._entries: dict[int, bytes] = {}
        self._index = 0
        self.kept_bytes = 0
        """Of all entries: live messages, and what is dead and not swept yet."""
        self._sweep_at = SWEEP_ENTRIES
        self._stuck_bytes = 0
        """What was dead and could not be swept: something else in its entry lived."""
        self._settled_at_sweep = 0
        self._applied = applied
        self._last_commands: dict[int, tuple[int, int]] = {}

    def is_new(self, node: int, boot: int, number: int) -> bool:
        """Note a command of another node; return False if that node has sent it before."""
        last_boot, last_number = self._last_commands.get(node, (0, 0))
        if boot == last_boot and number <= last_number:
            return False
        self._last_commands[node] = boot, number
        return True

    def submit(
        self,
        command: bytes,
        done: Callable[[object], None],
        durability: Durability = Durability.SYNCED,
    ) -> None:
        """Apply `command` now, because there is no disk to wait for."""
        del durability
        self._index += 1
        self._entries[self._index] = command
        self.kept_bytes += len(command)
        reply = self._machine.apply(self._index, self.now_ms(), command, 0)
        if len(self._entries) >= self._sweep_at or self._is_sweep_worth_it():
            self._sweep()
        done(reply)
        # What `done` submitted was applied meanwhile, and took the effects of both, in order.
        effects = self._machine.take_effects()
        if effects:
            self._applied(effects)

    def state(self, uid: int) -> QueueState | None:
        """Return the queue's state; None before its first message."""
        return self._machine.queues.get(uid)

    @property
    def messages(self) -> int:
        """How many messages the queue holds."""
        state = self._machine.queues.get(self._uid)
        return 0 if state is None else state.live

    def read(self, entry: int) -> memoryview:
        """Return the command that is entry `entry`."""
        return memoryview(self._entries[entry])

    def _is_sweep_worth_it(self) -> bool:
        """Say whether much is dead, and so much of it new that a look at all that lives pays."""
        state = self._machine.queues.get(self._uid)
        live_bytes, live, settled = 0, 0, 0
        if state is not None:
            live_bytes, live, settled = state.size_bytes, state.live, _settled(state)
        dead_bytes, worth_bytes = self.kept_bytes - live_bytes, live_bytes + SWEEP_BYTES
        return dead_bytes >= worth_bytes and (
            dead_bytes - self._stuck_bytes >= worth_bytes
            or settled - self._settled_at_sweep >= max(live, 1)
        )

    def _sweep(self) -> None:
        live = self._machine.live_entries()
        self._entries = {index: self._entries[index] for index in live}
        self.kept_bytes = sum(map(len, self._entries.values()))
        self._sweep_at = 2 * len(live) + SWEEP_ENTRIES
        state = self._machine.queues.get(self._uid)
        self._stuck_bytes = self.kept_bytes - (0 if state is None else state.size_bytes)
        self._settled_at_sweep = 0 if state is None else _settled(state)


def _settled(state: QueueState) -> int:
    return state.next - 1 - state.live


@dataclass(slots=True)
class _Waiting:
    """A command that the home node has not answered."""

    command: bytes
    done: Callable[[object], None]
    is_urgent: bool
    may_release: bool = False
    is_released: bool = False


class AwayLog:
    """The face of a `HomeLog` on the other nodes.

    While the home has no link nobody knows whether it comes back or is given up, with its queues:
    what is submitted waits until it does, or until the queue is deleted.

    A message that also goes to other queues must not hold up their confirms for so long. So once
    the home is overdue, its publisher is released, and the message waits without it.
    """

    is_durable = False
    is_leader = False
    reign = term = 0

    def __init__(
        self,
        uid: int,
        home: int,
        send: Callable[[int, Apply], bool],
        *,
        is_up: bool,
        is_overdue: Callable[[], bool],
    ) -> None:
        self.home = home
        self._is_overdue = is_overdue
        self._released_bytes = 0
        self._resend: dict[int, _Waiting] = {}
        """Released messages that went over a link that broke. The home skips those it has."""
        self._send = send
        self._sent: dict[int, _Waiting] = {}
        self._held: list[_Waiting] = []
        self._in_doubt: list[Callable[[object], None]] = []
        """Who waits for what went over a link that broke, and may have come or not."""
        self._question = mark(uid, 0)
        """A command that changes nothing: its reply tells whether the queue lives."""
        self._number = 0
        self.leader: int | None = home if is_up else None

    def submit(
        self,
        command: bytes,
        done: Callable[[object], None],
        durability: Durability = Durability.SYNCED,
    ) -> None:
        """Have the home node apply `command`; a deferred command may be sent twice."""
        self._submit(_Waiting(command, done, is_urgent=not durability.waits_for_batch))

    def submit_shared(self, command: bytes, done: Callable[[object], None]) -> None:
        """Submit messages that also go to other queues; `done` needn't wait for an overdue home."""
        waiting = _Waiting(command, done, is_urgent=True, may_release=True)
        self._submit(waiting)
        if self._is_overdue():
            self._release(waiting)

    def release_waiting(self) -> None:
        """Note that the home has become overdue."""
        for waiting in [*self._sent.values(), *self._held]:
            if waiting.may_release and not waiting.is_released:
                self._release(waiting)

    def _release(self, waiting: _Waiting) -> None:
        if self._released_bytes < RELEASED_BYTES_MAX:
            size = len(waiting.command)
            self._released_bytes += size
            done, waiting.done, waiting.is_released = waiting.done, partial(self._free, size), True
            done(OK)

    def _free(self, size: int, _reply: object) -> None:
        self._released_bytes -= size

    def _submit(self, waiting: _Waiting) -> None:
        self._number += 1
        if not self._held and self._send(self.home, Apply(self._number, waiting.command)):
            self._sent[self._number] = waiting
        else:
            self._held.append(waiting)

    def answered(self, number: int, reply: object) -> None:
        """Take the home node's reply to command `number`."""
        waiting = self._sent.pop(number, None)
        if waiting is not None:
            waiting.done(reply)

    def link_changed(self, *, is_up: bool) -> None:
        """Note that the home node's link is there or not."""
        self.leader = self.home if is_up else None
        self._resend |= {n: waiting for n, waiting in self._sent.items() if waiting.is_released}
        sent, self._sent = [w for w in self._sent.values() if not w.is_released], {}
        self._in_doubt += [waiting.done for waiting in sent if waiting.is_urgent]
        held = [waiting for waiting in sent if not waiting.is_urgent] + self._held
        self._held = [] if is_up else held
        if not is_up:
            return
        self._sent, self._resend = self._resend, {}
        for number, waiting in self._sent.items():
            self._send(self.home, Apply(number, waiting.command))
        if self._in_doubt:
            in_doubt, self._in_doubt = self._in_doubt, []
            self.submit(self._question, partial(_tell_doubtful, in_doubt))
        for waiting in held:
            self._submit(waiting)

    def dropped(self) -> None:
        """Note that the queue was deleted: no reply will find its way here any more."""
        waiting = [*self._in_doubt, *(w.done for w in [*self._sent.values(), *self._held])]
        self._in_doubt, self._sent, self._held = [], {}, []
        for done in waiting:
            done(GONE)

    def state(self, uid: int) -> QueueState | None:
        """There is no copy here."""
        del uid
        return None

    def now_ms(self) -> int:
        """Only the home node has to know."""
        message = f"only node {self.home}, which stores this queue, has its clock"
        raise LookupError(message)

    def read(self, entry: int) -> memoryview:
        """Only the home node hands messages out, so this is not called."""
        message = f"entry {entry} of this queue is stored only on node {self.home}"
        raise LookupError(message)


def _tell_doubtful(in_doubt: list[Callable[[object], None]], reply: object) -> None:
    for done in in_doubt:
        done(GONE if reply == GONE else UNREACHABLE)
