"""Looks into the in-memory nodes that share a test's clock, to see what a worker has yet to do."""

from __future__ import annotations

import math
from collections.abc import Collection
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final

import trio

from leveret.amqp.delivery import Record as Message
from leveret.broker.clients.services import BrokerServices
from leveret.broker.queues.interfaces import read_record
from leveret.catalog.model import Queue
from leveret.jobs.workflows.history import HistoryMessage
from leveret.task_protocol.histories.records import Timer

from .trio_thread import wait_for_future


@dataclass
class Backlog:
    """The messages in a worker's queues."""

    has_due_messages: bool = False
    """Whether a message waits for the worker, or is being handled."""
    active_queues: set[str] = field(default_factory=set)
    """The queues of the workflows that have a run in a worker."""
    next_timer_s: float = math.inf
    """The time until the next countdown, retry or timer of a workflow."""
    totals: dict[str, tuple[int, int]] = field(default_factory=dict)
    """For each queue, numbers that change when a message arrives or leaves."""


class WatchedNode:
    """A running node. Create it in the node's event loop."""

    def __init__(self, services: BrokerServices) -> None:
        self.clock = trio.lowlevel.current_clock()
        self._services = services
        self._token = trio.lowlevel.current_trio_token()

    async def add_to(self, backlog: Backlog, queue_names: Collection[str]) -> None:
        """Add the queues that this node leads. Any trio loop may call this."""
        if trio.lowlevel.current_trio_token() is self._token:
            self._add_queues(backlog, queue_names)
            return
        done: Future[None] = Future()

        def add() -> None:
            try:
                self._add_queues(backlog, queue_names)
            finally:
                done.set_result(None)

        self._token.run_sync_soon(add)
        await wait_for_future(done)

    def _add_queues(self, backlog: Backlog, queue_names: Collection[str]) -> None:
        services = self._services
        for name in queue_names:
            for vhost in services.catalog.model.vhosts():
                queue = services.catalog.model.queue(vhost.name, name)
                if queue is not None and services.logs.is_leader_of(queue):
                    self._add_queue(backlog, queue)

    def _add_queue(self, backlog: Backlog, queue: Queue) -> None:
        services = self._services
        if (state := services.logs.state(queue)) is None:
            return
        log = services.logs.log_for(queue)
        has_wakeups = services.system_queues.get(queue.uid) == "timers"
        backlog.totals[queue.name] = state.next_sequence, state.live_count
        if has_wakeups and services.directory.unacked_count(queue.uid):
            backlog.active_queues.add(queue.name)
        now_ms = log.now_ms()
        for sequence, location in state.live_from(1):
            delay_s = (state.attribute("due", sequence) - now_ms) / 1000
            if delay_s <= 0:
                backlog.has_due_messages = True
            elif delay_s < backlog.next_timer_s and (
                not has_wakeups or _is_timer(Message(read_record(log, location)))
            ):
                backlog.next_timer_s = delay_s


def _is_timer(wakeup: Message) -> bool:
    """Return whether a run waits for this. Other wake-ups delete runs, or repeat forever."""
    return isinstance(HistoryMessage(0, wakeup.header, b"").to_record(), Timer)


running_nodes: Final[list[WatchedNode]] = []


async def read_backlog(queue_names: Collection[str]) -> Backlog:
    """Return what these queues hold, on the nodes that have the caller's clock."""
    backlog = Backlog()
    for node in running_nodes:
        if node.clock is trio.lowlevel.current_clock():
            await node.add_to(backlog, queue_names)
    return backlog
