"""Gives workflow runs their places in their limits, and wakes them. The catalog's leader does that.

The catalog says which runs wait and which have a place, so a new leader needs nothing from the old
one. It first stores a token, after which the catalog refuses the old one's late grants.

Spec: docs/decisions/0044-the-catalogs-leader-admits-runs.md.
"""

from __future__ import annotations

import json
import logging
import math
from collections import defaultdict
from contextlib import suppress
from typing import Final

import trio

from leveret.actors import paced
from leveret.amqp.fields import encode_table
from leveret.broker import run_places
from leveret.broker.task_limits import LIMIT_COMPONENTS
from leveret.catalog import CatalogTimeout
from leveret.catalog.commands import (
    GRANTOR_PARAMETER,
    Command,
    DeclareExchange,
    Event,
    GrantPlace,
    Refusal,
    Restored,
    SetParameter,
)
from leveret.catalog.model import Binding, Cluster, Entity, Parameter, Queue
from leveret.extensions.task_limits import Pause, read_rate
from leveret.jobs.context import JobContext
from leveret.jobs.publishing import publish_records
from leveret.node.definitions.merge import submit_all
from leveret.node.operations.errors import OperationError
from leveret.task_protocol.histories import names, places, run_states
from leveret.task_protocol.histories.places import RunLimit
from leveret.task_protocol.histories.records import Timer
from leveret.task_protocol.keys import key_forms
from leveret.transport import Format

from .listed_state import listed_run_state
from .waiting_lines import LimitedRun, WaitingLines

log = logging.getLogger(__name__)

STEPS_PER_BATCH: Final = 250
TIMEOUT_S: Final = 10.0
RETRY_DELAY_S: Final = 1.0


class _TokenLost(Exception):
    """A former leader has stored its token late."""


class RunAdmission:
    """Admits runs while this node leads the catalog."""

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._model = context.catalog.model
        self._group = context.replicas.groups[0]
        self._has_work = trio.Event()
        self._leadership = trio.CancelScope()
        self._lines: WaitingLines | None = None
        self._changed: dict[int, None] = {}
        """The uids of the runs that `_lines` may have wrong."""
        self._token = b""
        self._recheck_s = math.inf
        """When the numbers of the limits must be read again, as at the end of a pause."""

    async def run(self) -> None:
        """Serve each term in which this node leads, until cancelled."""
        self._context.catalog.on_change(self._on_catalog_changed, include_bindings=True)
        self._group.on_role_change(self._start_over)
        async with trio.open_nursery() as nursery:
            while True:
                with trio.CancelScope() as self._leadership:
                    if not self._group.is_leader:
                        await trio.sleep_forever()
                    try:
                        await self._lead(nursery)
                    except (CatalogTimeout, _TokenLost) as error:
                        log.debug("the admission of workflow runs has to wait: %r", error)
                    except Exception:
                        log.exception("the admission of workflow runs failed; trying again")
                    await trio.sleep(RETRY_DELAY_S)

    def _start_over(self) -> None:
        self._leadership.cancel()

    def _on_catalog_changed(self, event: Event) -> None:
        if isinstance(event, Restored):
            self._start_over()
        elif self._lines is not None:
            match event.entity:
                case Queue() as queue:
                    self._note_change(queue)
                case Binding(vhost=vhost, kind="queue", destination=name):
                    self._note_change(self._model.queue(vhost, name))
                case Parameter(component=component) if component in LIMIT_COMPONENTS:
                    self._recheck_s = -math.inf
                    self._has_work.set()
                case Cluster():  # its format may have risen
                    self._has_work.set()

    def _note_change(self, queue: Queue | None) -> None:
        if queue is not None and run_places.may_have_limits(queue):
            self._changed[queue.uid] = None
            self._has_work.set()

    async def _lead(self, nursery: trio.Nursery) -> None:
        lines = self._lines = WaitingLines(self._number_of)
        self._token = b""
        try:
            async for uid in paced(sorted(self._context.services.system_queues)):
                self._note_change(self._model.queue_by_uid(uid))
            while True:
                self._has_work = trio.Event()
                await self._read_changes(lines)
                if self._recheck_s <= trio.current_time():
                    self._recheck_s = math.inf
                    lines.on_numbers_changed()
                may_grant = self._model.format >= Format.RUN_PLACES
                if may_grant and lines.has_waiting_runs and not self._token:
                    await self._store_token()  # the former leader's grants are known only then
                elif self._token and lines.has_work(trio.current_time()):
                    await self._admit_some(lines, nursery)
                else:
                    release_s = lines.next_release_s if self._token else math.inf
                    with trio.move_on_at(min(release_s, self._recheck_s)):
                        await self._has_work.wait()
        finally:
            self._lines = None
            self._changed = {}

    async def _read_changes(self, lines: WaitingLines) -> None:
        model = self._model
        changed = self._changed
        self._changed = {}
        async for uid in paced(changed):
            now_s = trio.current_time()
            queue = model.queue_by_uid(uid)
            is_run = (
                queue is not None and self._context.services.system_queues.get(uid) == "history"
            )
            if queue is None or not is_run or not (limits := run_places.limits_of_run(queue)):
                lines.remove(uid, now_s)
                continue
            run = LimitedRun(queue.vhost, run_places.group_of_run(queue), limits)
            state = listed_run_state(model, queue)
            has_place = model.has_binding(run_places.place_binding(queue))
            if has_place and state not in run_states.ENDED_STATES:
                has_begun = model.has_binding(run_places.place_binding(queue, places.BEGUN_KEY))
                lines.set_admitted(uid, run, now_s, has_begun=has_begun)
            elif state == run_states.RUNNING:
                lines.set_waiting(uid, run, now_s)
            else:
                lines.remove(uid, now_s)

    def _number_of(self, vhost: str, limit: RunLimit) -> float:
        """Return a limit's number in force, or 0 until its pause ends."""
        status = self._context.services.task_limits.of(vhost).statuses.get(limit.name)
        if status is None:
            return limit.number
        until_ms = max((one.until_ms for one in status.pauses if _stops(one, limit)), default=0)
        if (left_ms := until_ms - self._context.clock.now_ms()) > 0:
            self._recheck_s = min(self._recheck_s, trio.current_time() + left_ms / 1000)
            return 0
        if not limit.is_rate:
            return status.numbers.at_most or limit.number
        return read_rate(status.numbers.rate).per_second if status.numbers.rate else limit.number

    async def _store_token(self) -> None:
        token = json.dumps({"token": self._context.random_bytes(8).hex()}).encode()
        await self._context.catalog.change(SetParameter(*GRANTOR_PARAMETER, token), TIMEOUT_S)
        self._token = token

    async def _admit_some(self, lines: WaitingLines, nursery: trio.Nursery) -> None:
        now_s = trio.current_time()
        admitted = []
        for _ in range(STEPS_PER_BATCH):
            if not lines.has_work(now_s):
                break
            uid = lines.admit_next(now_s)
            if uid is not None and (queue := self._model.queue_by_uid(uid)) is not None:
                admitted.append(queue)
        await trio.lowlevel.checkpoint()
        await self._grant(admitted)
        by_workflow = defaultdict[tuple[str, str], list[Timer]](list)
        for queue in admitted:
            self._changed[queue.uid] = None  # in case its grant was refused
            workflow, _ = names.split_history_queue_name(queue.name)
            by_workflow[queue.vhost, workflow].append(Timer(run=queue.name))
        for (vhost, workflow), wakeups in by_workflow.items():
            nursery.start_soon(self._wake, vhost, workflow, wakeups)

    async def _grant(self, runs: list[Queue]) -> None:
        exchanges = {run: places.admitted_exchange_name(run.name) for run in runs}
        commands: list[Command[Entity]] = [
            DeclareExchange(
                vhost,
                name,
                "fanout",
                durable=True,
                auto_delete=False,
                internal=True,
                arguments=encode_table({}),
            )
            for vhost, name in sorted({(run.vhost, name) for run, name in exchanges.items()})
            if self._model.exchange(vhost, name) is None
        ]
        commands += (GrantPlace(run.uid, name, self._token) for run, name in exchanges.items())
        replies = await submit_all(self._context.catalog, commands, TIMEOUT_S)
        if any(isinstance(reply, Refusal) and reply.kind == "stale" for reply in replies):
            raise _TokenLost

    async def _wake(self, vhost: str, workflow: str, wakeups: list[Timer]) -> None:
        """The watchdog replaces the wake-ups that get lost."""
        with trio.move_on_after(TIMEOUT_S), suppress(OperationError):
            await publish_records(self._context, vhost, wakeups, names.wakeup_queue_name(workflow))


def _stops(pause: Pause, limit: RunLimit) -> bool:
    """Return whether a pause applies to a run."""
    return pause.key is None or limit.key in key_forms(pause.key)
