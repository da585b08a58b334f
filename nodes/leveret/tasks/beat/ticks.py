"""The scheduler of periodic tasks: any number may run, and each tick is sent once.

One of them is active: only it consumes a queue that exists for nothing else, and the others take
over when it is gone. The broker keeps when each task was sent last, so the next scheduler, also
after a pause of days, sends the latest tick that was missed. Each tick is a numbered message, of
which a Leveret broker drops the repeats; so a scheduler that dies between the two loses nothing.
The active one hears at once what `timetable` changes.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from uuid import NAMESPACE_OID, uuid5

import trio

from leveret.client import AccessRefused, ClientError, ConnectionClosed, Properties
from leveret.tasks import clock, states
from leveret.tasks.calls import unique
from leveret.tasks.calls.planning import gathering
from leveret.tasks.calls.publishing import noted, sent_events
from leveret.tasks.endpoint import keys
from leveret.tasks.endpoint.awaiting import in_thread
from leveret.tasks.endpoint.batch import Batch, Outgoing
from leveret.tasks.endpoint.native import is_over
from leveret.tasks.endpoint.postbox import STREAM
from leveret.tasks.endpoint.replies import Meta, stated
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.ids import new_id
from leveret.tasks.routing import Queue
from leveret.tasks.schedules import BaseSchedule, as_schedule, crontab, from_wire
from leveret.tasks.signature import Signature
from leveret.tasks.timetable import decoded, encoded, queue_of

from .scheduler import ScheduleEntry, Scheduler, Service, evaluated

if TYPE_CHECKING:
    from leveret.client import Message
    from leveret.tasks.app import App
    from leveret.tasks.endpoint.native import TrioLink

log = logging.getLogger("leveret.tasks.beat")

DEFAULTS: Final = (None, "", "celery.beat:PersistentScheduler", "celery.beat.PersistentScheduler")
"""What `beat_scheduler` may say that isn't a scheduler of the program's own."""
LONG_AGO: Final = datetime.min.replace(tzinfo=UTC)
NEVER: Final = datetime.max.replace(tzinfo=UTC)
FRESH: Final = timedelta(minutes=1)
"""A scheduler that takes over sends ticks again that are no older: the broker drops repeats. So a
task's last run needs to be stored only once in that time."""
STANDBY_S: Final = 2.0
"""How often the others look whether the one at work is gone."""
LOOK_S: Final = 60.0
"""The longest sleep: the machine's clock may be changed."""
SERVICE_ENDS_S: Final = 5.0
"""How long the program's own scheduler may take to end."""
_APPLY_ENTRY: Final = Scheduler.apply_entry


@dataclass(frozen=True)
class Entry:
    """One periodic task, as an entry of `beat_schedule`."""

    name: str
    task: str
    schedule: BaseSchedule
    args: tuple[Any, ...] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    options: Mapping[str, Any] = field(default_factory=dict)
    since: datetime = LONG_AGO
    """Earlier ticks are not made up for."""


def entries_of(app: App) -> list[Entry]:
    """Return the periodic tasks of an app: those of `beat_schedule`, and those that were added.

    Raises:
        ImproperlyConfigured: an entry has no task, or no schedule.
    """
    found = []
    schedule = app.conf.beat_schedule
    if not isinstance(schedule, Mapping) or not all(
        isinstance(one, Mapping) for one in schedule.values()
    ):
        raise ImproperlyConfigured(
            "beat_schedule must be a dictionary of dictionaries, such as {'feed': {'task': "
            "'farm.feed', 'schedule': 30.0}}"
        )
    for name, written in {**schedule, **app.periodic}.items():
        missing = [key for key in ("task", "schedule") if not written.get(key)]
        if missing:
            raise ImproperlyConfigured(
                f"the entry {name!r} of beat_schedule needs the key {missing[0]!r}"
            )
        found.append(
            Entry(
                name,
                written["task"],
                as_schedule(written["schedule"], app.timezone),
                tuple(written.get("args") or ()),
                dict(written.get("kwargs") or {}),
                dict(written.get("options") or {}),
            )
        )
    return found


class Beat:
    """Sends the periodic tasks of an app when they are due."""

    def __init__(self, app: App) -> None:
        self.app = app
        self._fixed = {entry.name: entry for entry in entries_of(app)}
        self._table = dict(self._fixed)
        self._held: dict[str, Message] = {}
        """What holds the changed entries, by their names: never acknowledged while they hold."""
        self._due: dict[str, tuple[Entry, datetime]] = {}
        self._sent: dict[str, datetime] = {}
        """When each task was sent last, as the broker knows it; up to `FRESH` later in fact."""
        self._sent_in: dict[str, Message] = {}
        """The messages that say so, which aren't acknowledged while they are right."""
        self._changed = trio.Event()
        kind = app.conf.beat_scheduler
        self.service = None if kind in DEFAULTS else Service(app, scheduler_cls=kind)
        """Runs the program's own scheduler, if it has one."""

    @property
    def entries(self) -> list[Entry]:
        """The periodic tasks, as far as this scheduler knows them."""
        return list(self._table.values())

    async def run(self, link: TrioLink) -> None:
        """Wait for the turn of this one, then send what is due, until cancelled."""
        lock = Queue(f"celery.beat.{self.app.main or 'default'}")
        await link.declare(lock)
        while True:
            try:
                with suppress(AccessRefused):  # another one is at work
                    await self._take_turn(link, lock.name)
            except* ConnectionClosed as errors:
                if is_over(link.connection):
                    raise
                log.warning(
                    "the scheduler (beat) is waiting for the broker: %s", errors.exceptions[0]
                )
            await trio.sleep(STANDBY_S)

    async def _take_turn(self, link: TrioLink, lock: str) -> None:
        """Work as long as this is the only one that consumes the queue `lock`."""
        async with (
            link.connection.channel() as channel,
            channel.consume(lock, exclusive=True) as deliveries,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(self._work, link)
            with suppress(ClientError):  # another one was quicker behind a loss
                async for message in deliveries:  # nobody sends any
                    await message.ack()
            nursery.cancel_scope.cancel()

    async def _work(self, link: TrioLink) -> None:
        """Take the changed entries, then send what is due and follow further changes."""
        if self.service is not None:
            await self._run_service(self.service)
            return
        queue, mark = queue_of(self.app), new_id()
        self._table, self._due = dict(self._fixed), {}
        self._sent, self._sent_in = {}, {}
        await link.declare(queue)
        async with (
            link.connection.channel() as channel,
            channel.consume(queue.name, prefetch=0) as deliveries,
            trio.open_nursery() as nursery,
        ):
            # Behind all that is there: what was changed or removed must not be sent first.
            told = encoded(self.app, {"mark": mark})
            await channel.publish(told.body, queue.name, properties=told.headed({}))
            async for message in deliveries:
                try:
                    said = decoded(self.app, message)
                    if said.get("mark") == mark:
                        nursery.start_soon(self._send_due, link)
                    if "ask" in said:
                        await self._answer(link, said)
                    if "name" in said:
                        await self._change(said, message)
                        continue
                    if "sent" in said:
                        await self._recall(str(said["sent"]), said["at"], message)
                        continue
                except Exception as error:  # noqa: BLE001 - anybody may write to the queue
                    log.warning(
                        "ignored a request to change the periodic tasks, because it is invalid: %r",
                        error,
                    )
                await message.ack()

    async def _run_service(self, service: Service) -> None:
        """Run the program's own scheduler in a thread, until cancelled."""
        try:
            await trio.to_thread.run_sync(service.run, abandon_on_cancel=True)
        finally:
            # It may still have to store when each task ran last.
            with trio.move_on_after(SERVICE_ENDS_S, shield=True):
                await trio.to_thread.run_sync(service.stop, True, abandon_on_cancel=True)

    async def _recall(self, name: str, at: float, message: Message) -> None:
        """Learn when a task was sent last, and keep the message that says so."""
        before = self._sent_in.pop(name, None)
        if before is not None and not before.is_settled:
            await before.ack()
        self._sent_in[name] = message
        moment = datetime.fromtimestamp(at, UTC)
        self._sent[name] = max(self._sent.get(name, moment), moment)

    async def _note(self, link: TrioLink, name: str, at: datetime) -> None:
        """Have the broker keep when a task was sent, unless it knows that nearly."""
        if at - self._sent.get(name, LONG_AGO) < FRESH:
            return
        queue = queue_of(self.app)
        kind, encoding, body = encoded(self.app, {"sent": name, "at": at.timestamp()})
        properties = Properties(content_type=kind, content_encoding=encoding, delivery_mode=2)
        batch = Batch()
        batch.messages.append(Outgoing("", queue.name, properties, body, queue))
        with suppress(ClientError):  # then this tick is perhaps sent once more, and dropped
            await link.send(batch)
            self._sent[name] = at

    async def _change(self, said: Mapping[str, Any], message: Message) -> None:
        """Have an entry changed, and keep the message that says so."""
        name, told = str(said["name"]), said["entry"]
        if told is None:
            self._table.pop(name, None)
        else:
            self._table[name] = Entry(
                name,
                str(told["task"]),
                as_schedule(from_wire(told["schedule"]), self.app.timezone),
                tuple(told["args"]),
                dict(told["kwargs"]),
                dict(told["options"]),
                datetime.fromtimestamp(said["at"], UTC),
            )
        before = self._held.pop(name, None)
        if before is not None and not before.is_settled:
            await before.ack()
        if told is None and name not in self._fixed:
            await message.ack()
        else:
            self._held[name] = message
        self._changed.set()

    async def _answer(self, link: TrioLink, said: Mapping[str, Any]) -> None:
        """Tell who asked what is due."""
        told = [
            {
                "name": entry.name,
                "task": entry.task,
                "schedule": repr(entry.schedule),
                "next": self._next(entry, clock.now()).isoformat(),
            }
            for entry in self.entries
        ]
        batch = Batch()
        meta = Meta(str(said["ask"]), states.SUCCESS, told)
        batch.messages.append(
            stated(meta, str(said["reply_to"]), meta.task_id, self.app.conf.result_serializer)
        )
        await link.send(batch)

    def _next(self, entry: Entry, otherwise: datetime) -> datetime:
        """When an entry is due; one that is not waited for yet: behind `otherwise`."""
        known, due = self._due.get(entry.name, (None, otherwise))
        return due if known is entry else _after(entry, otherwise)

    async def _send_due(self, link: TrioLink) -> None:
        log.info("beat has started", extra={"entries": len(self.entries)})
        await self._forget_removed()
        drops_repeats = link.connection.guarantee == "exactly once"
        while True:
            self._changed = trio.Event()
            now = clock.now()
            due = {}
            for entry in self.entries:
                at = self._next(entry, now)
                if entry.name not in self._due and at != NEVER:
                    # A wrapper may take a lock, which a repeat that is dropped would never free.
                    may_repeat = drops_repeats and not self._is_wrapped(entry)
                    at = self._missed(entry, now, drops_repeats=may_repeat) or at
                    if entry.name not in self._sent:  # new: it may be missed from now on
                        await self._note(link, entry.name, now - FRESH)
                due[entry.name] = entry, at
            self._due = due
            for entry, _ in list(due.values()):
                await self._send_all(link, entry)
            soonest = min((at for _, at in due.values()), default=NEVER)
            left_s = (soonest - clock.now()).total_seconds()
            with trio.move_on_after(min(max(left_s, 0), LOOK_S)):
                await self._changed.wait()

    async def _forget_removed(self) -> None:
        """Forget the last runs of tasks that aren't periodic any more."""
        for name in self._sent_in.keys() - self._table.keys():
            await self._sent_in.pop(name).ack()
            del self._sent[name]

    def _missed(self, entry: Entry, now: datetime, *, drops_repeats: bool) -> datetime | None:
        """Return the latest tick that perhaps nobody has sent."""
        sent = self._sent.get(entry.name)
        since = now - FRESH if sent is None else sent
        starting_deadline = self.app.conf.beat_cron_starting_deadline
        if starting_deadline is not None and isinstance(entry.schedule, crontab):
            since = max(since, now - timedelta(seconds=starting_deadline))
        latest = entry.schedule.latest(max(since, entry.since), now)
        if latest is None:
            return None
        is_missed = sent is not None and latest >= sent + FRESH
        return latest if is_missed or (drops_repeats and latest > now - FRESH) else None

    async def _send_all(self, link: TrioLink, entry: Entry) -> None:
        """Send an entry's ticks up to now, unless it is changed meanwhile."""
        while (at := self._due[entry.name][1]) <= clock.now():
            if self._table.get(entry.name) is not entry:
                return
            try:
                await self._send(link, entry, at)
            except ClientError as error:
                log.warning(
                    "periodic task %s could not be sent yet; trying again. Reason: %s",
                    entry.name,
                    error,
                )
                await trio.sleep(STANDBY_S)
                continue  # it is due until it is sent
            except Exception:
                log.exception(
                    "periodic task %s cannot be sent, because its entry in the schedule is invalid",
                    entry.name,
                )
            else:
                await self._note(link, entry.name, at)
            self._due[entry.name] = entry, _after(entry, at)

    def _is_wrapped(self, entry: Entry) -> bool:
        """Whether the program has its own `apply_async` for a task, or wraps Celery's scheduler."""
        known = self.app.tasks.find(entry.task)
        return Scheduler.apply_entry is not _APPLY_ENTRY or bool(known and known.calls_itself)

    def _gather(self, batch: Batch, entry: Entry, call: Signature) -> None:
        """Make a call as Celery's scheduler does, but put its messages into a batch."""
        due = ScheduleEntry(
            name=entry.name,
            task=entry.task,
            schedule=entry.schedule,
            args=call.args,
            kwargs=call.kwargs,
            options=deepcopy(call.options),
            app=self.app,
        )
        token = gathering.set(batch)
        try:
            Scheduler(self.app, lazy=True).apply_entry(due)
        finally:
            gathering.reset(token)

    async def _send(self, link: TrioLink, entry: Entry, due: datetime) -> None:
        """Send one tick, by a number that all schedulers give it."""
        number = int(due.timestamp() * 1000)
        # So has its result, if anybody wants it.
        id_ = str(uuid5(NAMESPACE_OID, f"{self.app.main}/{entry.name}/{number}"))
        call = Signature(
            entry.task,
            evaluated(entry.args),
            evaluated(entry.kwargs),
            {**entry.options, "task_id": id_},
        )
        if known := self.app.tasks.find(entry.task):
            call.options.setdefault("ignore_result", known.ignores_result(self.app.conf))
        if self.app.has_results and self.app.reply_to() == STREAM:
            # Where it ended is looked up if the broker gives it again.
            call.options.setdefault("reply_to", STREAM)
        batch = Batch()
        if self._is_wrapped(entry):
            await in_thread(partial(self._gather, batch, entry, call))
            if not batch.messages:  # the program has decided against it
                return
        else:
            batch.messages.append(self.app.outgoing(call, chain=()))
        key = unique.key_of(self.app, batch, call) if unique.is_wanted(self.app, call) else None
        if key is not None and (holder := await link.follow(keys.take(key.name, id_))):
            log.info(
                "skipped the periodic task %s, because task %s has the same unique key and has "
                "not finished yet",
                entry.name,
                holder,
            )
            return
        publisher = uuid5(NAMESPACE_OID, f"beat/{self.app.main}/{entry.name}").hex
        tell, events = noted(batch), Batch()
        events.messages = sent_events(self.app, batch.messages)
        async with link.connection.channel(publisher=(publisher, number)) as channel:
            await link.send(batch, channel)
            if key is not None:  # numbered, too: of a tick that is sent again it does not come
                await link.send(key.mark(), channel)
        await link.send(events)
        tell()
        log.info("sent the periodic task %s (%s)", entry.name, entry.task)


def _after(entry: Entry, moment: datetime) -> datetime:
    """When an entry is due behind a moment; never, if its schedule cannot tell."""
    try:
        return entry.schedule.next_after(moment)
    except Exception as error:  # noqa: BLE001 - of the program's own, perhaps; the others go on
        log.error(  # noqa: TRY400
            "periodic task %s will no longer be sent, because its schedule has an error: %s",
            entry.name,
            error,
        )
        return NEVER
