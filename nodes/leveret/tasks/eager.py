"""Calls that run where they are made: `task_always_eager`, and `apply`.

They come to what a worker's would, one task after the other.
"""

from __future__ import annotations

import logging
import socket
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, cast

import trio
from outcome import Error, Outcome, capture

from . import content, states
from .canvas import OF_ITS_OWN, args_of, chain, chord, chunks, flat, given, group, share, split
from .configuration import named
from .endpoint.replies import Meta
from .endpoint.urls import DJANGO_DB, store_of
from .exceptions import ChordError
from .ids import new_id
from .message import Request
from .result import AnyResult, EagerResult, GroupResult
from .runnable import Runnable, running
from .running import REPLACED, Ended, run, run_async, told
from .signature import Caller, Signature, listed, maybe_signature

log = logging.getLogger("leveret.tasks.eager")


def apply(
    task: Signature, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
) -> AnyResult | None:
    """Run a signature of one task or of several; None: there is nothing to run."""
    if isinstance(task, chunks):
        task = task.group()
    if isinstance(task, chain | group | chord):
        args = args_of(task, args)
    if isinstance(task, chain):
        return _chain(task, args, kwargs)
    if isinstance(task, group):
        found = _members(task.tasks, task.options, args, kwargs, task.options.get("task_id"))
        return found[0] if len(found) == 1 and isinstance(found[0], GroupResult) else found
    if isinstance(task, chord):
        return _chord(task, args, kwargs)
    whole = task.clone(args, kwargs)
    call = whole.args, whole.kwargs
    if whole.app.conf.task_always_eager:  # a test is to find what a worker would get
        with suppress(TypeError, ValueError):
            call = as_received(whole.app, whole.type, *call, whole.options)
    return cast("AnyResult", whole.type.apply(*call, **whole.options))


def _members(
    tasks: Sequence[Signature],
    options: Mapping[str, Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any] | None,
    id_: str | None = None,
) -> GroupResult[Any]:
    _, of_each = split(options, OF_ITS_OWN)
    found = [apply(given(one, of_each), args, kwargs) for one in flat(tasks)]
    return GroupResult(id_ or new_id(), [one for one in found if one is not None])


def _chain(task: chain, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> AnyResult | None:
    steps, before = task.steps(), cast("AnyResult | None", None)
    if steps:
        share(steps, task.options)
    for step in steps:
        if before is None:
            result = apply(step, args, kwargs)
        elif before.failed():
            result = _failed_as(before)
        else:
            result = apply(step, (before.get(),))
        assert result is not None, "steps are no chains"
        _first(result).parent, before = before, result
    return before


def _first(result: AnyResult) -> AnyResult:
    while result.parent is not None:
        result = result.parent
    return result


def _failed_as(before: AnyResult) -> EagerResult[Any]:
    """The result of a step that does not run, since the one before it failed."""
    assert isinstance(before, EagerResult), "a group that fails is part of a chord"
    return EagerResult(new_id(), before.result, before.state, before.traceback)


def _chord(task: chord, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> AnyResult | None:
    parts = _members(task.tasks, {}, args, kwargs)
    body = given(task.body, task.options)
    failed = _failed(parts)
    if failed is None:
        result = apply(body, (parts.get(),))
    else:
        reason = ChordError(f"Dependency {failed.id} raised {failed.result!r}")
        request = Request(task=body.task, id=body.id or new_id(), is_eager=True)
        _call_errbacks(body.app, body.options.get("link_error"), request, reason, None)
        result = EagerResult(request.id, reason, states.FAILURE)
    if result is not None:
        _first(result).parent = parts
    return result


def _failed(parts: GroupResult[Any]) -> EagerResult[Any] | None:
    """The first part that failed, wherever it is."""
    for part in parts:
        found = _failed(part) if isinstance(part, GroupResult) else part
        if found is not None and found.failed():
            return cast("EagerResult[Any]", found)
    return None


# One task


def run_here(
    app: Caller,
    task: Runnable[..., Any, Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    options: Mapping[str, Any],
    *,
    throw: bool,
) -> EagerResult[Any]:
    """Run a call to its end in this place, as a worker would: retries, then its callbacks."""
    names = options.get("stamped_headers")
    request = Request(
        task=task.name,
        id=options.get("task_id") or new_id(),
        args=args,
        kwargs=kwargs,
        retries=options.get("retries") or 0,
        stamped_headers=names,
        stamps={name: options.get(name) for name in names or ()},
        priority=options.get("priority") or 0,
        headers=dict(options.get("headers") or {}),
        hostname=socket.gethostname(),
        is_eager=True,
        delivery_info={
            "is_eager": True,
            "exchange": options.get("exchange"),
            "routing_key": options.get("routing_key"),
            "priority": options.get("priority"),
        },
    )
    around = running.get()
    request.parent_id = options.get("parent_id") or (around and around[1].id) or None
    request.root_id = options.get("root_id") or (around and around[1].root_id) or request.id
    is_stored = _prepare_storing(app, task)
    while True:
        ended = _run_either(task, request)
        if ended.state == states.RETRY and throw:
            raise ended.value
        if ended.state != states.RETRY or ended.value.sig is None:  # a Retry of the program's own
            break
        request = ended.value.sig
        request.again = None
    if ended.state == REPLACED:
        instead = cast("EagerResult[Any]", apply(given(ended.value.sig, {"task_id": request.id})))
        # Of a chord that failed, `get` raises the error of the part.
        got = capture(instead.get)
        value = got.error if isinstance(got, Error) else instead.result
        ended = Ended(instead.state, value, instead.traceback)
    if is_stored:
        value = told(ended.value) if isinstance(ended.value, BaseException) else ended.value
        app.replies.take(Meta(request.id, ended.state, value, ended.traceback))
    if throw and ended.is_failure:
        raise ended.value
    result: EagerResult[Any] = EagerResult(
        request.id, ended.value, ended.state, ended.traceback, task.name
    )
    if ended.is_failure:
        _call_errbacks(app, options.get("link_error"), request, ended.value, ended.traceback)
    elif ended.state == states.SUCCESS:
        for callback in listed(options.get("link")):
            apply(maybe_signature(callback, app), (ended.value,))
    return result


def as_received(
    app: Caller,
    task: Runnable[..., Any, Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    options: Mapping[str, Any],
) -> Any:
    """Return the arguments of a call as a worker would get them.

    Raises:
        TypeError, ValueError: they cannot be serialized.
    """
    serializer = options.get("serializer") or task.serializer or app.conf.task_serializer
    kind, _, body = content.encode([list(args), dict(kwargs)], serializer)
    return content.decode(kind, body, frozenset({kind}))


def _prepare_storing(app: Caller, task: Runnable[..., Any, Any]) -> bool:
    """Return whether `AsyncResult` finds the results of a task's eager calls, in this process."""
    if not task.stores_eager_result(app.conf):
        return False
    if store_of(app.conf.result_backend) == DJANGO_DB:
        named("leveret.tasks.django.worker:fill_tables")(app)
    return True


def _run_either(task: Any, request: Request) -> Ended:
    if not task.is_async:
        return run(task, request)
    found: list[Outcome[Ended]] = []

    def in_a_loop_of_its_own() -> None:
        found.append(capture(trio.run, run_async, task, request))

    # This thread may have a loop already, in which another one cannot run.
    thread = threading.Thread(target=in_a_loop_of_its_own)
    thread.start()
    thread.join()
    return found[0].unwrap()


def _call_errbacks(
    app: Caller, errbacks: Any, request: Request, error: BaseException, traceback: str | None
) -> None:
    """Call what is linked to a failure; one that raises does not hide it."""

    def takes_failure(task: Signature) -> bool:
        known = app.tasks.find(task.task)
        return known is not None and known.takes_failure(task)

    tasks = [maybe_signature(errback, app) for errback in listed(errbacks)]
    for task in sorted(tasks, key=takes_failure, reverse=True):  # in a worker these are first, too
        known = app.tasks.find(task.task)
        try:
            if known is not None and takes_failure(task):
                said = (request, error, traceback, *task.args)
                call = Request(task=known.name, args=said, kwargs=task.kwargs, is_eager=True)
                ended = _run_either(known, call)
                if ended.is_failure:
                    log.error("errback %s raised an exception", known.name, exc_info=ended.value)
            else:
                apply(task, (request.id,))
        except Exception:
            log.exception("errback %s of task %s raised an exception", task.task, request.id)
