"""What comes of a task's end: its result, the next task of its chain, callbacks, another try.

All of it leaves together, and is with the broker before the task's message is acknowledged.
"""

from __future__ import annotations

import logging
from contextlib import nullcontext
from functools import partial
from traceback import format_exc
from typing import TYPE_CHECKING, Any, Final

from leveret.client import (
    AccessRefused,
    ClientError,
    MessageTooLarge,
    PreconditionFailed,
    PublishRefused,
)
from leveret.client.tracing import extracted
from leveret.histories.records import is_history
from leveret.tasks import clock, message, states
from leveret.tasks.calls.planning import ACCUMULATE, SEVERAL, freeze, plan
from leveret.tasks.calls.publishing import about_to_leave, noted, tell_monitors
from leveret.tasks.canvas import ends_of, errbacks_of, first_results, group, leaves, parts_of
from leveret.tasks.endpoint.batch import Batch, Outgoing
from leveret.tasks.endpoint.keys import HEADER
from leveret.tasks.endpoint.postbox import STREAM
from leveret.tasks.endpoint.replies import RAN_AS, RAN_FOR, RAN_ON, Meta, stated
from leveret.tasks.exceptions import ChordError, Retry
from leveret.tasks.ids import new_id
from leveret.tasks.runnable import Runnable
from leveret.tasks.running import REPLACED, Ended, told
from leveret.tasks.signature import Signature, signature
from leveret.tasks.workflows.messages import routed

from . import chords, lanes
from .finished import number_of
from .holding import GivenBack, Holding

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from leveret.client import Properties
    from leveret.tasks.app import App
    from leveret.tasks.endpoint.native import TrioLink
    from leveret.tasks.message import Request
    from leveret.tasks.task import Task

    from .answers import Answers
    from .events import Events

OUTLINE_MAX: Final = 8
"""Entries of what `update_state` says that monitors are told."""

AGAIN_S: Final = 0.1
AGAIN_MAX_S: Final = 30.0
"""Before the broker is offered again what it refused: at first, and in the end."""
REPLY_S: Final = 60.0
"""How long a result is offered to a queue of who called, which may be gone with its node."""

_ANY: Final = Runnable[..., Any, Any]()
"""Stands in for a task that is not registered here."""
_FOR_GOOD: Final = (PreconditionFailed, AccessRefused)
"""Refusals that another run of the task would meet, too: its messages are too large, or their queue
exists with other arguments."""

log = logging.getLogger("leveret.tasks.worker")


class Endings:
    """Tells the broker how tasks end, and how far they are."""

    def __init__(
        self, app: App, link: TrioLink, events: Events, holding: Holding, answers: Answers
    ) -> None:
        self._app = app
        self._link = link
        self._events = events
        self._holding = holding
        self._answers = answers

    async def tell(
        self, request: Request, task: Task[..., Any, Any], state: str, value: object
    ) -> None:
        """Tell a state on the way, to who called and to monitors."""
        if state != states.STARTED and self._events.is_on:
            self._events.task("progress", request, state=state, meta=_outlined(value))
        batch = Batch()
        try:
            is_asked = state != states.STARTED
            self._add_result(batch, request, task, state, value, is_asked=is_asked)
            await self._link.send(batch)
        except Exception as error:  # noqa: BLE001 - the task goes on, and its end will be told
            log.warning("could not report state %s of task %s: %s", state, request.id, error)

    def answer(self, request: Request, task: Task[..., Any, Any], ended: Ended) -> None:
        """Tell a caller that waits the value of a task of which nothing else comes.

        For the thread that has it, which saves the way through the loop.
        """
        if (
            ended.state == states.SUCCESS
            and not (request.callbacks or request.chain or request.chord or request.added)
            and HEADER not in request.headers  # its key is given back before
        ):
            batch = Batch()
            said = ended.state, ended.value
            self._add_result(batch, request, task, *said, ends=True, ran_s=ended.runtime_s)
            for result in batch.messages:
                self._answers.tell(request, result)

    async def refuse(self, properties: Properties, error: Exception) -> None:
        """Tell who called, if he can be known, that his message was not read."""
        headers: dict[str, Any] = dict(properties.headers or {})
        if properties.reply_to and headers.get("id"):
            request = message.Request(task=str(headers.get("task")), id=str(headers["id"]))
            request.reply_to, request.correlation_id = properties.reply_to, request.id
            batch = Batch()
            self._add_result(batch, request, None, states.FAILURE, told(error))
            await self._link.send(batch)

    async def end(
        self,
        request: Request,
        task: Task[..., Any, Any] | None,
        ended: Ended,
        *,
        is_rejected: bool = False,
    ) -> Ended:
        """Have the broker take all that comes of a task's end; return the end that it was told.

        If that cannot be written, such as a value without a form for the next task, the task has
        failed by it.

        is_rejected: its message is, and may be sent back from the dead letters: then it runs again.

        Raises:
            ClientError: the broker does not take it. GivenBack: not before the worker stops.
        """
        # What it calls belongs to the trace that its caller began.
        with extracted(request.headers) if request.headers else nullcontext():
            children = list(request.children)
            try:
                await self._end(request, task, ended, is_rejected=is_rejected)
            except Exception as error:
                is_for_now = isinstance(error, ClientError | GivenBack)
                if ended.is_failure or (is_for_now and not isinstance(error, _FOR_GOOD)):
                    raise
                log.exception(
                    "could not send the follow-up tasks of task %s[%s]", request.task, request.id
                )
                request.children = children
                failed = Ended(states.FAILURE, error, format_exc(), ended.runtime_s)
                await self._end(request, task, failed, is_rejected=False)
                return failed
            return ended

    async def _end(
        self,
        request: Request,
        task: Task[..., Any, Any] | None,
        ended: Ended,
        *,
        is_rejected: bool,
    ) -> None:
        # The result leaves when the broker has all else: who finds it need not run the task again.
        batch, result, answered = Batch(), Batch(), None
        add_last = partial(
            self._add_result, result, request, task, ends=not is_rejected, ran_s=ended.runtime_s
        )
        family = {"root_id": request.root_id, "parent_id": request.id}
        if ended.state == states.SUCCESS:
            if request.callbacks or request.chain:
                request.as_the_task(self._next, batch, request, ended.value, family)
            if request.added:
                request.as_the_task(self._add_parts, batch, request, ended.value, family)
            elif request.chord is not None and not request.chain:
                send = partial(self._leave, request)
                await chords.hand_in(self._app, self._link, request, ended.value, send)
            answered = self._answers.told(request)
            if answered is None:
                add_last(ended.state, ended.value)
            else:
                result.messages.append(answered)
        elif ended.state == states.RETRY:
            if ended.value.sig is not None:  # otherwise the program has sent the next try itself
                batch.messages.append(request.as_the_task(self._again, request, ended.value))
            add_last(ended.state, told(ended.value), ended.traceback)
        elif ended.state == states.IGNORED and request.failure is not None:
            add_last(*request.failure, is_asked=True)
        elif ended.state == REPLACED:
            request.as_the_task(self._replace, batch, request, ended.value.sig, family)
        elif ended.state in states.PROPAGATE_STATES:
            said = ended.state, told(ended.value), ended.traceback
            # Told first, since who waits for what does not run asks for the cause; and once more
            # when all of that is told, as what ends the task.
            self._add_result(batch, request, task, *said)
            own = len(batch.messages)
            await self._fail(batch, request, ended)
            if len(batch.messages) == own:
                batch.messages.clear()  # nothing else comes of it
            add_last(*said)
            if request.errbacks and result.messages and not batch.messages:
                self._answers.note(request, result.messages[0])  # the errbacks have run here
        if not result.messages and ended.state in states.EXCEPTION_STATES:
            await self._answers.report(request, ended)
        await self._leave(request, batch)
        if request.answer_to is not None and result.messages and ended.state != states.RETRY:
            is_told = answered is not None
            await self._answers.before_storing(request, result.messages[0], is_told=is_told)
        try:
            await self._send(result)
        except MessageTooLarge as error:
            result.messages.clear()
            add_last(states.FAILURE, told(error))
            await self._send(result)

    async def _leave(self, request: Request, batch: Batch) -> None:
        """Have what comes of a task leave, and tell who wants to hear of messages."""
        if request.delivery_info["redelivered"]:  # it may have come of it before
            for outgoing in batch.messages:
                headers = outgoing.properties.headers
                if headers is not None and "task" in headers:
                    headers[message.AGAIN] = True
        tell_monitors(self._app, batch)
        tell = noted(batch)
        await self._send(batch)
        tell()

    async def _send(self, batch: Batch) -> None:
        """Have the broker take messages; what it refuses is offered again, and nothing else.

        Raises:
            ClientError: it does not take them. GivenBack: not before the worker stops.
        """
        wait_s, waited_s = AGAIN_S, 0.0
        while True:
            try:
                await self._link.send(batch)
            except PublishRefused as error:
                to = ", ".join(sorted({one.routing_key for one in batch.messages}))
                log.warning(
                    "could not send a task's result or follow-up tasks to the queue %s; trying "
                    "again. Reason: %s",
                    to,
                    error,
                )
            else:
                return
            await self._holding.wait(wait_s)
            waited_s += wait_s
            wait_s = min(2 * wait_s, AGAIN_MAX_S)
            if waited_s > REPLY_S:
                batch.messages = [one for one in batch.messages if not _is_reply(one)]

    def _next(
        self, batch: Batch, request: Request, value: object, family: Mapping[str, Any]
    ) -> None:
        """Add the callbacks, and the next task of the chain."""
        called: list[Any] = []
        for callback in request.callbacks or ():
            linked = signature(callback, app=self._app)
            freeze(linked, self._app, request.reply_to)
            called += first_results(linked)
            plan(batch, linked, self._app, (value,), {}, family)
        # Several are told as a group, as Celery calls them.
        request.children += [((new_id(), None), called)] if len(called) > 1 else called
        if request.chain:
            *rest, following = request.chain
            step = signature(following, app=self._app)
            request.children += first_results(step)
            plan(batch, step, self._app, (value,), {}, family, rest)

    def _add_parts(
        self, batch: Batch, request: Request, value: object, family: Mapping[str, Any]
    ) -> None:
        """Hand in the value of a part with those of the tasks that it has added to its chord."""
        own = Signature(ACCUMULATE, (value,), {"index": 0}, app=self._app)
        parts = group([own, *request.added]).set(**{SEVERAL: True})
        freeze(parts, self._app, request.reply_to)
        place = {
            "chord": request.chord,
            "group_id": request.group,
            "group_index": request.group_index,
        }
        plan(batch, parts, self._app, (), {}, {**family, **place})

    def _again(self, request: Request, retry: Retry) -> Outgoing:
        """The message of the next try: where this one came from, unless it is told otherwise."""
        again = retry.sig
        assert isinstance(again, message.Request)
        conf, info = self._app.conf, request.delivery_info
        task = self._app.tasks[request.task]
        again = again.copy(priority=retry.options.get("priority", again.priority))
        properties, body = message.encode(
            again,
            serializer=task.serializer or conf.task_serializer,
            compression=task.compression or conf.task_compression,
            now=clock.now(),
        )
        # To the queue alone that had it: an exchange may give it to others, too.
        outgoing = Outgoing("", info["queue"], properties, body)
        if retry.options.get("queue") or retry.options.get("exchange"):
            route = self._app.routes.route(retry.options)
            outgoing = Outgoing(route.exchange, route.routing_key, properties, body, route.queue)
        return about_to_leave(again, outgoing)

    def _replace(self, batch: Batch, request: Request, sig: Any, family: Mapping[str, Any]) -> None:
        """Add what runs in the task's place, with all that was behind it."""
        options = {
            **family,
            "link": request.callbacks,
            "link_error": request.errbacks,
            "chord": request.chord,
            "group_id": request.group,
            "group_index": request.group_index,
            "replaced_task_nesting": request.replaced_task_nesting + 1,
        }
        sig.options.setdefault("task_id", request.id)
        freeze(sig, self._app, request.reply_to)
        plan(batch, sig, self._app, (), {}, options, request.chain or ())

    async def _fail(self, batch: Batch, request: Request, ended: Ended) -> None:
        """Add what a failure calls, and the failure of all that will not run because of it."""
        await self._call_errbacks(batch, request, request.errbacks or (), ended)
        called: list[Any] = []
        for following in reversed(request.chain or ()):
            await self._drop(batch, request, signature(following, app=self._app), ended, called)
        if request.chord is not None:
            await self._end_chord(batch, request, request.chord, request.group, ended, called)

    async def _drop(
        self, batch: Batch, request: Request, task: Signature, ended: Ended, called: list[Any]
    ) -> None:
        """Tell those who wait for tasks that will not run, and end the chords that wait for them.

        request: what failed. called: the errbacks that chords have called because of it.
        """
        for leaf in leaves(task):
            if leaf.id is not None:
                dropped = message.Request(
                    task=leaf.task,
                    id=leaf.id,
                    correlation_id=leaf.id,
                    reply_to=leaf.options.get("reply_to"),
                )
                said = (ended.state, told(ended.value), ended.traceback)
                self._add_result(batch, dropped, None, *said)
        for body, group_id in parts_of(task):
            await self._end_chord(batch, request, body, group_id, ended, called)

    async def _end_chord(
        self,
        batch: Batch,
        request: Request,
        body: Mapping[str, Any],
        group_id: str | None,
        ended: Ended,
        called: list[Any],
    ) -> None:
        """End a chord of which a part failed, or will not run.

        The errbacks of its body are called as if that had failed, and each of them once, though
        chords around this one may have it, too.
        """
        reason, task = ended.value, signature(body, app=self._app)
        # The results of a group don't know of its header: they tell the cause itself.
        if not isinstance(reason, ChordError) and not isinstance(task, group):
            reason = ChordError(f"Dependency {request.id} raised {ended.value!r}")
        failed = Ended(states.FAILURE, reason)

        async def tell() -> None:
            # First the failure itself: who hears that the body does not run asks for the cause.
            await self._leave(request, batch)
            for one in ends_of(task):
                wanted = [errback for errback in errbacks_of(one) if errback not in called]
                instead = message.Request(task=one.task, id=one.id or "", root_id=request.root_id)
                await self._call_errbacks(batch, instead, wanted, failed)
            called.extend(errback for one in ends_of(task) for errback in errbacks_of(one))
            await self._drop(batch, request, task, failed, called)
            await self._leave(request, batch)

        await chords.give_up(self._link, group_id, tell)

    async def _call_errbacks(
        self, batch: Batch, request: Request, errbacks: Sequence[Any], ended: Ended
    ) -> None:
        """Call errbacks: here if they take the request and the error, else as tasks with the id.

        One that cannot be called does not keep the failure from being told.
        """
        for errback in errbacks:
            task = signature(errback, app=self._app)
            known = self._app.tasks.find(task.task)
            try:
                if known is not None and known.takes_failure(task):
                    said = (request, ended.value, ended.traceback, *task.args)
                    if known.is_async:
                        await known(*said, **task.kwargs)
                    else:
                        await lanes.in_thread(partial(known, *said, **task.kwargs))
                else:
                    freeze(task, self._app, None)
                    family = {"root_id": request.root_id}
                    request.as_the_task(plan, batch, task, self._app, (request.id,), {}, family)
            except (Exception, SystemExit):
                log.exception("errback %s of task %s raised an exception", task.task, request.id)

    # Results

    def _add_result(
        self,
        batch: Batch,
        request: Request,
        task: Task[..., Any, Any] | None,
        state: str,
        value: object,
        traceback: str | None = None,
        *,
        ends: bool = False,
        ran_s: float | None = None,
        is_asked: bool = False,
    ) -> None:
        """Add a state.

        ends: the task is over with it, and does not run if it is given again. ran_s: after so long.
        is_asked: the task has set it with `update_state`, so it is stored despite `ignore_result`.
        """
        if request.reply_to is None or (
            not is_asked and (task or _ANY).is_ignored(self._app.conf, request, state)
        ):
            return
        meta = Meta(request.id, state, value, traceback, request.children)
        if self._app.conf.result_extended:
            meta.extended = {
                "name": request.task,
                "args": request.args,
                "kwargs": request.kwargs,
                "worker": request.hostname,
                "retries": request.retries,
                "queue": request.delivery_info.get("routing_key"),
            }
        ran: dict[str, Any] = {RAN_AS: request.task}
        if request.hostname is not None:
            ran[RAN_ON] = request.hostname
        if ran_s is not None:
            ran[RAN_FOR] = ran_s
        how = request.reply_to, request.correlation_id, self._app.conf.result_serializer
        number = number_of(request) if ends else None
        try:
            outgoing = stated(meta, *how, ended=number, ran=ran)
        except (TypeError, ValueError, RecursionError) as error:
            # The task has done its work, but its value has no form: that is what is told.
            meta.status, meta.result = states.FAILURE, told(error)
            meta.extended = {}
            outgoing = stated(meta, *how, ended=number, ran=ran)
        batch.messages += routed(outgoing, request.id, meta.status)


def _is_reply(outgoing: Outgoing) -> bool:
    """Whether a message is a result for a queue of who called, and not for a workflow's history."""
    to = outgoing.routing_key
    is_kept = to == STREAM or is_history(to)
    return not is_kept and "task" not in (outgoing.properties.headers or {})


def _outlined(meta: object) -> dict[str, Any]:
    """What a task says of its progress, as much as a monitor has room for."""
    told = list(meta.items())[:OUTLINE_MAX] if isinstance(meta, dict) else [("info", meta)]
    return {
        str(key): value if isinstance(value, int | float) else message.shortened(value, 64)
        for key, value in told
    }
