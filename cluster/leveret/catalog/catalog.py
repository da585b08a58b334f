"""The catalog as the node sees it: the applied model, changes through the group, and their news."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, TypeVar, cast

import trio

from leveret.catalog.commands import Command, Done, Event, Refusal, Restored, encode, in_format
from leveret.catalog.everywhere import Everywhere, Progress
from leveret.catalog.machine import CatalogMachine
from leveret.catalog.model import Binding, Entity, Model
from leveret.consensus import NEWEST_FORMAT, Unknown
from leveret.transport import Peers

E = TypeVar("E", bound=Entity)

FORMAT_WITHIN_S: Final = 2.0
FORMAT_POLL_S: Final = 0.05


class CatalogGroup(Progress, Protocol):
    """What the catalog needs of its Raft group, whose machine is the `CatalogMachine`."""

    def submit(self, command: bytes, done: Callable[[object], None], *, needs: int) -> None:
        """Carry `command` through the log once, then call `done` with this node's reply.

        needs: the format that it takes.
        """

    def barrier(self, done: Callable[[], None]) -> None:
        """Call `done` when all that was committed before now is applied on this node."""


class CatalogError(Exception):
    """Base of what the facade raises."""


class ChangeRefused(CatalogError):
    """The catalog refused the command; nothing changed. `refusal` says why."""

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(f"{refusal.kind}: {refusal.subject} {refusal.name!r}")
        self.refusal = refusal


class CatalogTimeout(CatalogError):
    """No majority answered in time. A change may still happen later: ask before trying again."""


class Catalog:
    """The facade over group 0; everything in it runs on the loop.

    `model` is what this node has applied. It may lag behind the other nodes until `barrier`.
    """

    def __init__(self, group: CatalogGroup, machine: CatalogMachine, links: Peers) -> None:
        self.model: Model = machine.model
        self._group = group
        self._machine = machine
        self._listeners: list[Callable[[Event], None]] = []
        self._binding_listeners: list[Callable[[Event], None]] = []
        self._is_barrier_under_way = False
        self._next_barrier: trio.Event | None = None
        """What those wait for who came while a barrier was under way: they share the next."""
        self._may_wait_for_format = True
        group.on_applied(self._tell_listeners)
        self._everywhere = Everywhere(group, links)

    def on_change(self, listener: Callable[[Event], None], *, hears_bindings: bool = False) -> None:
        """Call `listener` with each later event, in order, when the model has the change.

        hears_bindings: also with those of bindings, of which one queue may have ten thousands.
        The model may already hold later changes too. A listener must not raise.
        """
        self._listeners.append(listener)
        if hears_bindings:
            self._binding_listeners.append(listener)

    def submit(self, command: Command[E], done: Callable[[Done[E] | Refusal], None]) -> None:
        """Send `command`; `done` gets the answer on the loop, after the listeners had the events.

        Commands of this node are carried out in the order of their submission.
        """
        command = in_format(command, self.model.format)
        try:
            encoded = encode(command)
        except UnicodeEncodeError:
            # A name whose bytes are not UTF-8 (clients may send any) has no MessagePack form.
            done(Refusal("malformed", "command", "a name is not UTF-8"))
            return
        self._group.submit(encoded, partial(self._answer, command, done), needs=command.needs)

    def _answer(
        self, command: Command[E], done: Callable[[Done[E] | Refusal], None], reply: object
    ) -> None:
        # The group may answer before it reports the applied batch. The submitter must find
        # routers and caches up to date, so the listeners are notified first.
        self._tell_listeners()
        if isinstance(reply, Unknown):
            # The command was applied while this node was away. Repeating a command is safe: it
            # changes nothing, and returns the current state.
            self.submit(command, done)
        else:
            done(cast("Done[E] | Refusal", reply))

    async def change(self, command: Command[E], within_s: float) -> Done[E]:
        """Carry out `command` and return the answer; edges only, a checkpoint.

        On Cancelled, as on a timeout, the change may still happen.

        Raises:
            ChangeRefused: nothing changed.
            CatalogTimeout: no answer within `within_s` seconds.
        """
        replies: list[Done[E] | Refusal] = []
        answered = trio.Event()

        def done(reply: Done[E] | Refusal) -> None:
            replies.append(reply)
            answered.set()

        await self.wait_for_format(command)
        self.submit(command, done)
        with trio.move_on_after(within_s):
            await answered.wait()
        if not replies:
            raise CatalogTimeout(
                f"the cluster did not answer within {within_s} s. Check with `leveret ctl cluster "
                "status` that a majority of its nodes is running"
            )
        if isinstance(replies[0], Refusal):
            raise ChangeRefused(replies[0])
        return replies[0]

    async def wait_for_format(self, command: Command[E]) -> None:
        """Wait briefly if `command` does more in a newer format; otherwise not a checkpoint.

        A new or upgraded cluster agrees on its format only just after its start. If it doesn't,
        some member is older, and later commands don't wait.
        """
        needed = in_format(command, NEWEST_FORMAT).needs
        if self._may_wait_for_format and needed > command.needs:
            with trio.move_on_after(FORMAT_WITHIN_S):
                while self.model.format < needed:  # noqa: ASYNC110 - there is no event for it
                    await trio.sleep(FORMAT_POLL_S)
            self._may_wait_for_format = False

    async def barrier(self, within_s: float) -> None:
        """Wait until the model holds all that was committed before the call; a checkpoint.

        However many wait, at most one barrier is on its way and one is to follow.

        Raises:
            CatalogTimeout: no majority confirmed it within `within_s` seconds.
        """
        if self._is_barrier_under_way:
            # That one may have been committed before something that counts for this call.
            if self._next_barrier is None:
                self._next_barrier = trio.Event()
            passed = self._next_barrier
        else:
            passed = trio.Event()
            self._send_barrier(passed)
        with trio.move_on_after(within_s):
            await passed.wait()
        if not passed.is_set():
            raise CatalogTimeout(
                f"no majority of the cluster's nodes answered within {within_s} s; start the "
                "nodes that are down"
            )

    async def known_everywhere(self) -> None:
        """Wait until the nodes in reach know what this one knows; a checkpoint.

        Not for ever: see `everywhere`.
        """
        await self._everywhere.wait()

    def _send_barrier(self, passed: trio.Event) -> None:
        self._is_barrier_under_way = True

        def done() -> None:
            self._is_barrier_under_way = False
            passed.set()
            following, self._next_barrier = self._next_barrier, None
            if following is not None:
                self._send_barrier(following)

        self._group.barrier(done)

    def _tell_listeners(self) -> None:
        for event in self._machine.take_events():
            is_binding = not isinstance(event, Restored) and isinstance(event.entity, Binding)
            for listener in self._binding_listeners if is_binding else self._listeners:
                listener(event)
