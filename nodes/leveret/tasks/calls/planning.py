"""What a signature comes to: ids and results for all its tasks, and the messages that begin it.

A chain travels with its first task: each worker sends the next one. Of a group all are sent at
once. A chord is a group whose results are counted by the broker: each worker puts its part into a
queue of the chord's own that has room for all parts but one, so that it is the last part that is
refused, and who had it sends the body. Nobody polls, and a worker that dies is replaced by the
redelivery of its task (see `worker/parts.py`).
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Final, TypeAlias, TypeVar

from leveret.tasks.canvas import (
    OF_ALL,
    OF_THE_END,
    args_of,
    chain,
    chord,
    chunks,
    flat,
    given,
    group,
    share,
    split,
    with_next,
)
from leveret.tasks.endpoint.batch import Batch
from leveret.tasks.endpoint.replies import called
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.ids import new_id
from leveret.tasks.result import AnyResult, GroupResult
from leveret.tasks.routing import Queue
from leveret.tasks.signature import Caller, Signature, listed, signatures

T = TypeVar("T")
Slices: TypeAlias = Generator[None, None, T]
"""Work of which a loop does a slice at a time, for a signature may have very many tasks."""

ACCUMULATE: Final = "celery.accumulate"
gathering: Final[ContextVar[Batch | None]] = ContextVar("gathering", default=None)
"""What a call is added to, while a task's own `apply_async` is asked for its message."""
SEVERAL: Final = "x-several"
"""Option of a group that is a part of a chord: its values are parts by themselves. And the header
of the task that hands them in."""
PARTS: Final = "celery.chord."
"""What the name of a chord's own queue begins with; the id of its group follows."""


def whole(slices: Slices[T]) -> T:
    """Go through work that is cut into slices, and return what comes of it."""
    while True:
        try:
            next(slices)
        except StopIteration as end:
            value: T = end.value
            return value


def freeze(task: Signature, app: Caller, reply_to: str | None) -> AnyResult | None:
    """Give every task of a signature its id, and where its result is to go; return the result.

    None: there is nothing to call.
    """
    return whole(freezing(task, app, reply_to))


def freezing(task: Signature, app: Caller, reply_to: str | None) -> Slices[AnyResult | None]:
    """Do as `freeze`, task by task."""
    if reply_to is not None:
        task.options.setdefault("reply_to", reply_to)
    if isinstance(task, chunks):
        raise ImproperlyConfigured(
            "freeze() does not work on a chunks() signature. Call its group() method first, and "
            "freeze the group"
        )
    if isinstance(task, chain):
        steps = task.steps()
        if not steps:
            return None
        share(steps, task.options)
        before: AnyResult | None = None
        for step in steps:
            result = yield from freezing(step, app, reply_to)
            root_of(result).parent = before
            before = result
        task.tasks = steps
        kept, _ = split(task.options, frozenset({"link_error"}))
        task.options = {**kept, "task_id": some_of(before).id}
        return before
    if isinstance(task, group):
        task.tasks = list(flat(task.tasks))
        given = task.options.pop("task_id", None)
        id_ = task.options.setdefault("group_id", given or new_id())
        return GroupResult(id_, (yield from _each(task.tasks, app, reply_to)), app=app)
    if isinstance(task, chord):
        task.tasks = list(flat(task.tasks))
        id_ = task.kwargs["kwargs"].setdefault("group_id", new_id())
        parts: GroupResult[Any] = GroupResult(
            id_, (yield from _each(task.tasks, app, reply_to)), app=app
        )
        if "task_id" in task.options:
            task.body.options.setdefault("task_id", task.options.pop("task_id"))
        result = some_of((yield from freezing(task.body, app, reply_to)))
        root_of(result).parent = parts
        return result
    yield
    return freeze_one(task, app)


def freeze_one(task: Signature, app: Caller) -> AnyResult:
    """Give the signature of a single task its id, and return its result."""
    options, known = task.options, app.tasks.find(task.task)
    if "task_id" not in options:
        options["task_id"] = new_id()
    found = app.AsyncResult(options["task_id"])
    is_ignored = known is not None and known.ignores_result(app.conf)
    found.ignored = options.setdefault("ignore_result", is_ignored)
    return found


def _each(
    members: Iterable[Signature], app: Caller, reply_to: str | None
) -> Slices[list[AnyResult]]:
    results = []
    for one in members:
        results.append(some_of((yield from freezing(one, app, reply_to))))  # noqa: PERF401 - yields
    return results


def some_of(result: AnyResult | None) -> AnyResult:
    """Return a result that has to be there.

    Raises:
        ImproperlyConfigured: there is nothing to call.
    """
    if result is None:
        raise ImproperlyConfigured(
            "a group or chord cannot contain an empty chain, because such a chain has no result"
        )
    return result


def root_of(result: AnyResult | None) -> AnyResult:
    """The first result of a row, which has none before it."""
    result = some_of(result)
    while result.parent is not None:
        result = result.parent
    return result


def plan(
    batch: Batch,
    task: Signature,
    app: Caller,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    options: Mapping[str, Any] | None = None,
    then: Sequence[Mapping[str, Any]] = (),
) -> None:
    """Add the messages that begin a frozen signature.

    then: the steps of a chain after it, the next one last.
    """
    whole(planning(batch, task, app, args, kwargs, options, then))


def planning(
    batch: Batch,
    task: Signature,
    app: Caller,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    options: Mapping[str, Any] | None = None,
    then: Sequence[Mapping[str, Any]] = (),
) -> Slices[None]:
    """Do as `plan`, message by message."""
    options = options or {}
    if isinstance(task, chain | group | chord):
        args = args_of(task, args)
    if isinstance(task, chain):
        first, *rest = task.steps()
        _, options = split({**task.options, **options}, frozenset({"task_id"}))  # the last one's
        share([first, *rest], options)
        yield from planning(batch, first, app, args, kwargs, {}, [*then, *reversed(rest)])
    elif isinstance(task, group):
        if then:
            following = with_next(task, _row(then))
            following.args = ()  # they are among `args` already
            yield from planning(batch, following, app, args, kwargs, options)
            return
        of_the_end, others = split({**task.options, **options}, OF_THE_END)
        if of_the_end.get("chord") is not None:
            # A group that is a part of a chord: its values are one part, a list.
            yield from _plan_gathered(batch, task, app, args, kwargs, {**of_the_end, **others})
            return
        for index, member in enumerate(flat(task.tasks)):
            place = {"group_id": of_the_end.get("group_id"), "group_index": index}
            links = {"link": of_the_end["link"]} if of_the_end.get("link") else {}
            yield from planning(batch, member, app, args, kwargs, {**others, **place, **links})
    elif isinstance(task, chord):
        yield from plan_chord(batch, task, app, args, kwargs, {**task.options, **options}, then)
    else:
        yield
        task.take(args, kwargs)
        plan_one(batch, given(task, options), app, then)


def plan_one(
    batch: Batch, call: Signature, app: Caller, then: Sequence[Mapping[str, Any]] = ()
) -> None:
    """Add the message of a single task that has all its arguments and options."""
    options, known = call.options, app.tasks.find(call.task)
    then = [*then, *listed(options.pop("chain", None))]
    if not call.is_through and known is not None and known.calls_itself:
        token = gathering.set(batch)
        try:
            known.apply_async(call.args, call.kwargs, chain=then or None, **options)
        finally:
            gathering.reset(token)
        return
    is_tracked = options.get("track_called")
    if is_tracked is None and known is not None:
        is_tracked = known.track_called
    if options.get("reply_to") and (
        app.conf.task_track_called if is_tracked is None else is_tracked
    ):
        batch.messages.append(called(call, app.conf.result_serializer))
    batch.messages.append(app.outgoing(call, chain=then))


def _row(then: Sequence[Mapping[str, Any]]) -> Signature:
    """The steps of a chain, of which the next one is the last, as a signature."""
    return chain.of(signatures(reversed(then)))


def _plan_gathered(
    batch: Batch,
    task: group,
    app: Caller,
    args: Sequence[Any],
    kwargs: Mapping[str, Any] | None,
    options: Mapping[str, Any],
) -> Slices[None]:
    """Have the list of a group's values be one part of a chord."""
    body = Signature(ACCUMULATE, (), {"index": 0}, task_id=new_id(), app=app)
    if SEVERAL in task.options:
        body.options["headers"] = {SEVERAL: True}
        _, options = split(options, frozenset({SEVERAL}))
    gathered = chord(list(flat(task.tasks)), body, kwargs={"kwargs": {"group_id": new_id()}})
    yield from plan_chord(batch, gathered, app, args, kwargs, options, ())


def plan_chord(
    batch: Batch,
    task: chord,
    app: Caller,
    args: Sequence[Any],
    kwargs: Mapping[str, Any] | None,
    options: Mapping[str, Any],
    then: Sequence[Mapping[str, Any]],
    *,
    more: int = 0,
) -> Slices[None]:
    """Add the messages that begin a chord. more: parts that come later."""
    members, body = list(flat(task.tasks)), task.body
    of_the_end, others = split(options, OF_THE_END)
    of_all, of_the_start = split(others, OF_ALL)
    if then:
        body = body | _row(then)
    given(body, {**of_the_end, **of_all})
    if not members:
        yield from planning(batch, body, app, ([],))
        return
    group_id = task.kwargs.get("kwargs", {}).get("group_id") or new_id()
    batch.queues.append(parts_queue(group_id, len(members) + more, app.conf.result_expires))
    body["chord_size"] = len(members) + more
    _, of_the_header = split({**of_the_start, **of_all}, frozenset({"link_error"}))
    for index, member in enumerate(members):
        place = {"chord": body, "group_id": group_id, "group_index": index}
        yield from planning(batch, member, app, args, kwargs, {**of_the_header, **place})


def parts_queue(group_id: str, size: int, expires_s: float) -> Queue:
    """Return the queue of a chord's parts, which has room for all but the last one."""
    return Queue(
        f"{PARTS}{group_id}",
        queue_arguments={
            "x-max-length": size - 1,
            "x-overflow": "reject-publish",
            "x-expires": max(int(expires_s * 1000), 1),
        },
    )
