"""The life of one message in a worker: read, judged, run, told, and done with.

A worker that dies anywhere between loses nothing: the message is not acknowledged before the broker
has all that comes of the task, so the task runs again.
"""

from __future__ import annotations

import logging
import os
import pickle
import signal
import time
from contextlib import nullcontext, suppress
from typing import Any, Final

import trio

from leveret.client import AlreadySettled, ClientError, ConnectionClosed, Message
from leveret.tasks import clock, content, message, signals, states
from leveret.tasks.app import App, trace
from leveret.tasks.endpoint.keys import HEADER
from leveret.tasks.endpoint.native import TrioLink
from leveret.tasks.exceptions import (
    InvalidTaskError,
    NotRegistered,
    Reject,
    TaskRevokedError,
    TimeLimitExceeded,
    WorkerLostError,
)
from leveret.tasks.message import Event, Request
from leveret.tasks.running import Ended, run
from leveret.tasks.task import Task

from . import lanes
from .answers import Answers
from .claims import Claims
from .credit import Credit
from .early_acks import EarlyAcks
from .ending import Endings
from .events import EXPIRED, TERMINATED, Events
from .finished import Finished, is_unique
from .holding import GivenBack, Holding
from .keys import Keys
from .permits import WAITING_MAX, Permits
from .pools import Limits, Pools, given_up
from .postponing import later_s, postpone
from .rate import Pace
from .record import Record
from .registry import Registry
from .request import accepted, finished
from .suspects import RUNS_MAX, Caution

log = logging.getLogger("leveret.tasks.worker")

AGAIN_S: Final = 5.0
"""Before a task runs again of which the broker did not take the end."""
SOON_S: Final = 1.0
"""What is due so soon waits here, and not in the broker."""

HEARD_S: Final = 1.0
"""How long a redelivered task waits for news of its last worker: a claim, or its death."""

_NOTHING: Final = nullcontext()


class Execution:
    """Runs the messages of one worker; each in a task of its own.

    nursery: where what a task tells on its way is sent. paces: of the tasks whose rate is limited.
    record: where the worker's next process finds what ran, should this one die.
    """

    def __init__(
        self,
        app: App,
        link: TrioLink,
        *,
        pools: Pools,
        credit: Credit,
        hostname: str,
        nursery: trio.Nursery,
        registry: Registry,
        paces: dict[str, Pace],
        events: Events,
        holding: Holding,
        claims: Claims,
        answers: Answers,
        early_acks: EarlyAcks,
        record: Record | None,
    ) -> None:
        self._app = app
        self._answers = answers
        self._early_acks = early_acks
        self._endings = Endings(app, link, events, holding, answers)
        self._link = link
        self._holding = holding
        self._nursery = nursery
        self._token = trio.lowlevel.current_trio_token()
        self._pools = pools
        self._finished = Finished(link)
        self._claims = claims
        self._record = record
        self._caution = Caution(link, registry.suspects) if pools.has_processes else None
        self._keys = Keys(link, holding, nursery)
        self._permits = Permits(link, holding, nursery, pools.place())
        self._lanes = pools.open_lanes(nursery)
        self._credit = credit
        self._hostname = hostname
        self._accept = content.accepted(app.conf.accept_content)
        self._registry = registry
        self._paces = paces
        self._events = events
        self.ran = trio.Event()
        """Set when a task has run."""

    def close(self) -> None:
        """Have nothing wait for further tasks; those that are here go on."""
        self._lanes.close()

    async def handle(self, delivery: Message, queue: str) -> None:
        """See a message of a queue through to its end, whatever is in it."""
        try:
            await self._handle(delivery, queue)
        except GivenBack:
            with suppress(AlreadySettled):
                await delivery.nack()
        except Exception as error:
            # Something malformed, or a fault of ours, that must not harm the others. It is tried
            # once more, perhaps elsewhere; then whoever called hears of it.
            log.exception("an unexpected error prevented the worker from processing a task")
            headers = delivery.headers
            said = {"task_id": headers.get("id"), "request": delivery, "exception": error}
            signals.task_internal_error.send(headers.get("task"), **said)
            with suppress(AlreadySettled):
                if delivery.redelivered:
                    with suppress(ClientError):
                        await self._endings.refuse(delivery.properties, error)
                await delivery.reject(requeue=not delivery.redelivered)

    async def _handle(self, delivery: Message, queue: str) -> None:
        try:
            request = message.decode(delivery.properties, delivery.body, self._accept)
        except Exception as error:  # noqa: BLE001 - anybody may write anything into a queue
            log.warning(
                "rejected a message, because it is not a valid task: %s",
                error,
                extra={"queue": delivery.routing_key},
            )
            signals.task_rejected.send(self, message=delivery, exc=error)
            headers = delivery.properties.headers or {}
            await self._keys.give_back(headers, headers.get("id"))
            await self._endings.refuse(delivery.properties, error)
            await delivery.reject()
            return
        request.hostname = self._hostname
        may_have_run = delivery.redelivered or message.AGAIN in delivery.headers
        request.delivery_info = {
            "exchange": delivery.exchange,
            "routing_key": delivery.routing_key,
            "queue": queue,
            "priority": request.priority,
            "redelivered": may_have_run,
        }
        name = f"{request.shadow or request.task}[{request.id}]"
        task = self._app.tasks.find(request.task)
        if task is None:
            log.error(
                "task %s is not registered in this worker: add its module to the app's include=[…]",
                name,
            )
            failed = Ended(states.FAILURE, NotRegistered(request.task))
            said = {"name": request.task, "id": request.id, "message": delivery}
            signals.task_unknown.send(self, **said, exc=failed.value)
            await self._keys.give_back(request.headers, request.id)
            await self._endings.end(request, None, failed, is_rejected=True)
            await delivery.reject()
            return
        is_late = self._app.conf.task_acks_late if task.acks_late is None else task.acks_late
        if delivery.redelivered and is_late and self._may_get_news(request):
            await self._holding.wait(HEARD_S)
        if may_have_run and (
            await self._claims.has_ended(request, self._holding)
            or await self._finished.has(request)
        ):
            log.info("task %s has already ended, so the worker skips this duplicate delivery", name)
            await delivery.ack()
            return
        if await self._is_postponed(request, delivery, queue):
            return
        has_ended = False
        self._finished.begins(request)
        try:
            has_ended = await self._carry_out(task, request, delivery, name, is_late=is_late)
        finally:
            if self._record is not None:
                self._record.ends(request)
            self._claims.leave(request)
            self._finished.leaves(request, has_ended=has_ended)

    def _may_get_news(self, request: Request) -> bool:
        if self._caution is None:
            return is_unique(request.id)  # other tasks can't be claimed
        return not self._caution.runs(request)

    async def _is_postponed(self, request: Request, delivery: Message, queue: str) -> bool:
        """Have the broker keep what isn't due yet, or what too many wait for here."""
        left_s = 0.0 if request.eta is None else (request.eta - clock.now()).total_seconds()
        if self._permits.waiting >= WAITING_MAX:
            task = self._app.tasks[request.task]
            if task.at_most or task.cluster_rate_limit:
                left_s = max(left_s, later_s(delivery))
        if left_s < SOON_S or self._registry.is_revoked(request):
            return False
        return await postpone(self._link, request, delivery, queue, left_s)

    async def _carry_out(
        self,
        task: Task[..., Any, Any],
        request: Request,
        delivery: Message,
        name: str,
        *,
        is_late: bool,
    ) -> bool:
        """Run a task and tell what comes of it; whether the broker has all of that."""
        trace.log_received(request)
        signals.task_received.send(task, request=request)
        self._events.received(request)
        self._registry.total[request.task] += 1
        ended = await self._see_through(task, request, delivery, is_early=not is_late)
        is_timeout = isinstance(ended.value, TimeLimitExceeded)
        acks = self._acks(task, "acks_on_timeout" if is_timeout else "acks_on_failure")
        if is_late and not acks and is_timeout:
            ended = Ended(states.REJECTED, Reject(ended.value, requeue=True))
        acks = acks and not isinstance(ended.value, Reject)
        is_rejected = ended.is_failure and not acks and not delivery.is_settled
        try:
            await self._tell_end(task, request, ended, name, is_rejected=is_rejected)
        except ClientError as error:
            # Not told, so not done: the broker gives the message to somebody again.
            log.warning(
                "could not report that task %s has ended, so the task may run again. Reason: %s",
                name,
                error,
            )
            if not isinstance(error, ConnectionClosed):
                await self._holding.wait(AGAIN_S)
            with suppress(AlreadySettled):
                await delivery.nack()
            return False
        with suppress(AlreadySettled):
            if ended.state == states.REJECTED:
                await delivery.reject(requeue=bool(ended.value.requeue))
                return False
            if is_rejected:
                # If the broker does not hear of it, the task fails once more to be a dead letter.
                await delivery.reject()
                return False
            if not await delivery.ack():
                await self._claims.tell_end(request)
        return ended.state != states.REJECTED

    async def _tell_end(
        self,
        task: Task[..., Any, Any],
        request: Request,
        ended: Ended,
        name: str,
        *,
        is_rejected: bool = False,
    ) -> None:
        """Tell everybody how a task has ended.

        Raises:
            ClientError: the broker doesn't take it. GivenBack: not before the worker stops.
        """
        trace.log_end(request, task, ended)
        if HEADER in request.headers:  # before the end is told: who hears of it may call again
            await self._keys.settle(request, ended)
        if ended.state == states.REVOKED:
            is_over = ended.value.args == (EXPIRED,)
            is_cut = ended.value.args == (TERMINATED,)
            signum = signal.SIGTERM if is_cut else None
            said = {"terminated": is_cut, "signum": signum, "expired": is_over}
            signals.task_revoked.send(task, request=request, **said)
        self._events.ended(request, ended)
        try:
            told = await self._endings.end(request, task, ended, is_rejected=is_rejected)
        except (ClientError, GivenBack):
            raise
        except Exception as error:
            log.exception(
                "the worker could not prepare the follow-ups of task %s (callbacks, chain or "
                "chord), so they will not run",
                name,
            )
            request.callbacks = request.errbacks = request.chain = request.chord = None
            failed = ended if ended.is_failure else Ended(states.FAILURE, error)
            told = await self._endings.end(request, task, failed, is_rejected=is_rejected)
        if told is not ended and HEADER in request.headers:
            await self._keys.settle(request, told)

    async def lose(self, acknowledged: bytes, how: str) -> None:
        """Tell the end of a task that a worker's death ended, and that nobody can run again.

        acknowledged: the task, as `Record` has it.
        """
        try:
            request: Request = pickle.loads(acknowledged)  # noqa: S301 - of our own memory
            task = self._app.tasks[request.task]
            ended = await given_up(
                task, request, WorkerLostError(f"Worker exited prematurely: {how}")
            )
            await self._tell_end(task, request, ended, f"{request.task}[{request.id}]")
        except Exception:
            log.exception(
                "a process died while it was running a task. The worker could not report the "
                "failure to the task's caller"
            )

    def _acks(self, task: Task[..., Any, Any], option: str) -> bool:
        """Whether a failure's message is acknowledged. option: which says so first of all."""
        conf = self._app.conf
        for name in (option, "acks_on_failure_or_timeout"):
            for said in (getattr(task, name), conf[f"task_{name}"]):
                if said is not None:
                    return bool(said)
        return True

    def _again(self, task: Task[..., Any, Any]) -> bool:
        """Whether the broker is to give a task again whose process died."""
        said = task.reject_on_worker_lost
        return bool(self._app.conf.task_reject_on_worker_lost if said is None else said)

    async def _see_through(
        self, task: Task[..., Any, Any], request: Request, delivery: Message, *, is_early: bool
    ) -> Ended:
        """Run a task when it is its time, unless it is revoked; return how it ended.

        is_early: its message is acknowledged before it begins.

        Raises:
            GivenBack: somebody else is to have the message.
        """
        registry, id_ = self._registry, request.id
        with trio.CancelScope() as scope:
            registry.scopes[id_] = scope
            try:
                late = self._too_late(request)
                if late is not None:
                    return late
                await self._until_due(request, delivery, is_early=is_early)
                runs, is_alone = 0, False
                # A message that is acknowledged early has never begun when it comes again.
                comes_again = delivery.redelivered and not is_early
                if self._caution is not None:
                    runs = self._caution.runs(request) if comes_again else 0
                    is_alone = runs > 0 or self._caution.has_name(request)
                if runs >= RUNS_MAX - 1:
                    error = WorkerLostError(f"Worker exited prematurely in each of {runs} runs")
                    return await given_up(task, request, error)
                async with self._pools.alone(runs) if is_alone else _NOTHING:
                    if self._caution is not None and comes_again:
                        await self._caution.begins(request)
                    if task.at_most or task.cluster_rate_limit:
                        return await self._run_permitted(
                            task, request, delivery, is_early=is_early, is_alone=is_alone
                        )
                    return await self._run(
                        task, request, delivery, is_early=is_early, is_alone=is_alone
                    )
            finally:
                has_begun = id_ in registry.active
                if not (self._record is None or is_early or self._answers.has_told(request)):
                    self._record.ends(request)
                if HEADER in request.headers:
                    self._keys.rest(id_)
                for held in (registry.reserved, registry.active, registry.scopes):
                    held.pop(id_, None)
        if self._answers.has_told(request):
            return Ended(states.SUCCESS, None)  # too late
        return Ended(states.REVOKED, TaskRevokedError(TERMINATED if has_begun else "revoked"))

    async def _run_permitted(
        self,
        task: Task[..., Any, Any],
        request: Request,
        delivery: Message,
        *,
        is_early: bool,
        is_alone: bool,
    ) -> Ended:
        """Run a task that is limited over all workers when it has its permit."""
        left_s, permit = float("inf"), None
        if request.expires is not None:
            left_s = max((request.expires - clock.now()).total_seconds(), 0)
        try:
            with trio.move_on_after(left_s) as in_time:
                permit = await self._permits.take(task, request, delivery)
            if in_time.cancelled_caught:
                return Ended(states.REVOKED, TaskRevokedError(EXPIRED))
            return await self._run(
                task,
                request,
                delivery,
                has_place=permit is not None,
                is_early=is_early,
                is_alone=is_alone,
            )
        except InvalidTaskError as error:
            return Ended(states.FAILURE, error)
        finally:
            if permit is not None:
                await permit.give_back()

    async def _run(
        self,
        task: Task[..., Any, Any],
        request: Request,
        delivery: Message,
        *,
        is_early: bool,
        is_alone: bool,
        has_place: bool = False,
    ) -> Ended:
        """Run a task as soon as there is a place for it."""
        self._let_tell(task, request)
        limits = self._limits(task, request)
        is_told = self._tells_begin(task) or task.Request is not None
        is_here = not is_alone and not self._pools.has_process(task, limits)
        shares = is_here and not is_early and not is_told and not has_place
        if shares and self._pools.shares_threads(task, limits):

            def work() -> Ended:
                ended = self._begin(request, delivery, is_here=True) or run(task, request)
                if request.answer_to is not None:
                    self._endings.answer(request, task, ended)
                return ended

            ended = await self._lanes.run(work, lambda: self._answers.may_wait(request))
        else:
            async with _NOTHING if has_place else self._pools.place():
                late = self._begin(request, delivery, is_here=is_here, is_early=is_early)
                if late is not None:
                    return late
                if is_early:
                    await self._ack_early(request, delivery)
                if is_told:
                    await self._tell_begin(task, request)
                again = not is_early and self._again(task)
                hooks = task.Request and await lanes.in_thread(accepted, task, request)
                ended = await self._pools.run(
                    task, request, limits, lost_again=again, is_alone=is_alone
                )
                if hooks:
                    await lanes.in_thread(finished, hooks, ended, limits)
        if is_alone and self._caution is not None:
            why = ended.value.reason if isinstance(ended.value, Reject) else ended.value
            if isinstance(why, WorkerLostError):
                await self._caution.blame(request)
        if ended.runtime_s:
            self._credit.ran(ended.runtime_s)
        self.ran.set()
        return ended

    async def _ack_early(self, request: Request, delivery: Message) -> None:
        """Make sure that no other worker can start a task.

        Raises:
            GivenBack: another worker may have it.
        """
        is_ours = await self._early_acks.ack(delivery)
        if is_ours is None:
            log.warning(
                "task %s[%s] has acks_late=False, and the connection broke before the broker "
                "confirmed its acknowledgement, so the task does not start here. If the broker "
                "has stored the acknowledgement, the task will not run at all",
                request.task,
                request.id,
            )
        if not is_ours:
            raise GivenBack

    async def _until_due(self, request: Request, delivery: Message, *, is_early: bool) -> None:
        """Wait until a task is due, and for its turn if its rate is limited.

        The broker keeps what is not due. One that cannot gives it at once, and it is held here.
        """
        if request.eta is not None and request.eta > (now := clock.now()):
            self._registry.scheduled[request.id] = request
            try:
                await self._holding.wait((request.eta - now).total_seconds())
            finally:
                self._registry.scheduled.pop(request.id, None)
        self._registry.reserved[request.id] = request
        if HEADER in request.headers:
            await self._keys.take(request, is_early=is_early)
        if request.task not in self._paces:
            rate = (
                self._app.tasks[request.task].rate_limit or self._app.conf.task_default_rate_limit
            )
            self._paces[request.task] = Pace(rate)
        await self._paces[request.task].turn(delivery)

    def _begin(
        self, request: Request, delivery: Message, *, is_here: bool, is_early: bool = False
    ) -> Ended | None:
        """Note that a task has its place, in whichever thread; return its end if it is too late.

        Raises:
            GivenBack: the connection was lost meanwhile, so the broker gives the message again.
        """
        if delivery.is_stale:
            raise GivenBack
        late = self._too_late(request)
        if late is None:
            self._registry.active[request.id] = request, time.time()
            self._registry.reserved.pop(request.id, None)
            if self._record is not None:
                self._record.begins(request, is_here=is_here, is_acknowledged=is_early)
        return late

    def _too_late(self, request: Request) -> Ended | None:
        """The end of a task that is over before it begins."""
        if request.expires is not None and request.expires <= clock.now():
            return Ended(states.REVOKED, TaskRevokedError(EXPIRED))
        if self._registry.is_revoked(request):
            return Ended(states.REVOKED, TaskRevokedError("revoked"))
        return None

    def _limits(self, task: Task[..., Any, Any], request: Request) -> Limits:
        conf = self._app.conf
        hard, soft = request.timelimit
        return (
            hard or task.time_limit or conf.task_time_limit,
            soft or task.soft_time_limit or conf.task_soft_time_limit,
        )

    def _tracks_start(self, task: Task[..., Any, Any]) -> bool:
        tracked = task.track_started
        return bool(self._app.conf.task_track_started if tracked is None else tracked)

    def _tells_begin(self, task: Task[..., Any, Any]) -> bool:
        """Whether somebody wants to hear when a task begins, and not first of its end."""
        return self._events.is_on or self._tracks_start(task)

    async def _tell_begin(self, task: Task[..., Any, Any], request: Request) -> None:
        self._events.task("started", request)
        if self._tracks_start(task):
            request.answer_to = None  # the end must not overtake it
            place = {"pid": os.getpid(), "hostname": self._hostname}
            await self._endings.tell(request, task, states.STARTED, place)

    def _let_tell(self, task: Task[..., Any, Any], request: Request) -> None:
        """Give a task what it tells its caller by, from its thread or from its loop."""

        def begin(state: str, meta: object) -> None:
            if isinstance(meta, Event):
                self._events.tell(meta.type, request, meta.fields)
                return
            with suppress(RuntimeError):  # given up at its limit, it still tells a worker that ends
                self._nursery.start_soon(self._endings.tell, request, task, state, meta)

        def tell(state: str, meta: object) -> None:
            if state in states.PROPAGATE_STATES:
                # The first final state stays, so this one must not precede the task's own end.
                request.failure = state, meta
                return
            if not isinstance(meta, Event):
                request.answer_to = None  # the end must not overtake it
            self._token.run_sync_soon(begin, state, meta)

        request.tell = tell
