"""A project whose calls end in every way. Its processes say which of their objects are alive.

The garbage collector is off, so whatever is part of a reference cycle stays.
"""

import asyncio
import gc
import json
import os
import threading
import time
import weakref
from contextlib import suppress
from pathlib import Path

import trio

from leveret.tasks import App, chord, signals
from leveret.tasks.exceptions import Ignore, Reject

app = App("leftovers", backend="rpc://")
app.conf.worker_send_task_events = True
watched = {}


class Text(str):
    """A text that can have weak references."""

    __slots__ = ("__weakref__",)


def watch(label, value):
    if os.getpid() not in watched:
        watched[os.getpid()] = []
        gc.disable()
        threading.Thread(target=report, daemon=True).start()
    watched[os.getpid()].append((label, weakref.ref(value)))
    return value


def report():
    own = watched[os.getpid()]
    while True:
        alive = sorted({label for label, reference in own if reference() is not None})
        Path(f"{os.getpid()}.new").write_text(json.dumps(alive))
        Path(f"{os.getpid()}.new").replace(f"{os.getpid()}.alive")
        time.sleep(0.05)


def watch_request(request):
    label = f"{request.task} {request.kwargs.get('how')}"
    watch(f"{label}: request", request)
    if "document" in request.kwargs:
        request.kwargs["document"] = watch(f"{label}: argument", Text(request.kwargs["document"]))


@signals.task_received.connect
def on_received(request, **_):
    watch_request(request)


@signals.task_prerun.connect
def on_prerun(task, **_):
    watch_request(task.request)


def end(task, how):
    local = watch(f"{task.name} {how}: local variable", Text(how))
    is_first = not (task.request.retries or task.request.snoozes)
    match how:
        case "failure":
            error = LookupError(how)  # a cycle in the task's own code
            raise error
        case "chained":
            try:
                end(task, "failure")
            except LookupError as error:
                raise ExceptionGroup(how, [error]) from error
        case "autoretry":
            raise ConnectionError
        case "retry" if is_first:
            raise task.retry(exc=KeyError(how), countdown=0)
        case "caught retry" if is_first:
            with suppress(Exception):
                task.retry(countdown=0)
        case "snooze" if is_first:
            raise task.snooze(0)
        case "replace":
            raise task.replace(task.si(how="success", document=""))
        case "reject" if not task.request.delivery_info["redelivered"]:
            raise Reject(how, requeue=True)
        case "ignore":
            task.update_state(state="FAILURE", meta=KeyError(how))
            raise Ignore
        case "progress":
            task.progress(1, of=2)
            task.send_event("task-fed")
        case "unstorable":
            return object()
    return local


OPTIONS = {"bind": True, "autoretry_for": [ConnectionError], "max_retries": 1}
OPTIONS |= {"default_retry_delay": 0}


def is_held(task, how):
    """Return whether a call must wait, so that it is stopped from outside."""
    if how in {"revoke", "terminate", "time limit"}:
        Path(f"{task.request.id}.started").touch()
        return not Path(f"{task.request.id}.go").exists()
    return False


@app.task(**OPTIONS, name="plain")
def plain(self, *_, how, document):
    while is_held(self, how):
        time.sleep(0.01)
    return end(self, "failure" if how in {"revoke", "terminate", "time limit"} else how)


@app.task(**OPTIONS, name="asyncio")
async def on_asyncio(self, *_, how, document):
    while is_held(self, how):  # noqa: ASYNC110 - another process sets it
        await asyncio.sleep(0.01)
    return end(self, "failure" if how == "revoke" else how)


@app.task(**OPTIONS, name="trio", async_library="trio")
async def on_trio(self, *_, how, document):
    while is_held(self, how):  # noqa: ASYNC110 - another process sets it
        await trio.sleep(0.01)
    return end(self, "failure" if how == "revoke" else how)


@app.task(name="errback")
def errback(request, error, traceback):
    watch("errback: local variable", Text(traceback))


@app.task(name="batch", batch_size=3, batch_wait=0.2)
def batch(items):
    local = watch(f"batch {items[0]}: local variable", Text())
    if items[0] == "failure":
        raise LookupError
    try:
        raise KeyError  # noqa: TRY301 - so that it has a traceback
    except KeyError as error:
        return [error if item == "item fails" else local for item in items]


@app.workflow(name="flow")
async def workflow(flow, how):
    local = watch(f"flow {how}: local variable", Text())
    watch(f"flow {how}: history", flow._replay.history)

    @flow.query
    def size():
        return len(local)

    await flow.call(step, watch(f"flow {how}: argument", Text("success")))
    await flow.call(async_step, "success")
    await flow.call(plain.s(how="success", document=""))
    for function in step, async_step:
        with suppress(LookupError):
            await flow.call(function, "failure")
    with suppress(Exception):
        await flow.with_options(retries=1, backoff=0.01).call(step, "failure")
    with suppress(Exception):
        await flow.with_options(timeout=0.1).call(step, "slow")
    with suppress(Exception):
        async with flow.open_nursery() as nursery:
            nursery.start_soon(flow.sleep, 3600)
            nursery.start_soon(flow.call, step, "failure")
    async with flow.open_nursery() as nursery:
        nursery.start_soon(flow.sleep, 1.5)  # long enough for the run to leave the worker
    if how == "failure":
        raise LookupError
    if how == "cancel":
        Path("flow.started").touch()  # noqa: ASYNC240 - only a mark
        await flow.sleep(3600)
    return len(local)


def step(how):
    local = watch(f"step {how}: local variable", Text())
    if how == "slow":
        time.sleep(0.3)
    if how != "success":
        raise LookupError
    return local


async def async_step(how):
    return step(how)


def wait_for(condition):
    while not condition():
        time.sleep(0.01)


def run_calls(task):
    def call(how):
        return task.s(how=how, document="text")

    ways = ("success", "failure", "chained", "autoretry", "retry", "caught retry", "snooze")
    results = [call(how).delay() for how in (*ways, "replace", "ignore", "progress")]
    call("reject").delay()  # with early acknowledgements, it has no result
    results += [
        call("unstorable").delay(),
        call("success").set(link={"task": "plain", "options": {"eta": "never"}}).delay(),
        call("expiry").apply_async(expires=-1),
        (call("chain") | call("failure") | call("skipped")).delay(),
        chord([call("part"), call("part")], call("body")).delay(),
        call("failure").on_error(errback.s()).delay(),
        call("time limit").apply_async(time_limit=0.2),
    ]
    limited = results[-1]
    for how in "revoke", "terminate":
        if how == "revoke":
            wait_for(Path(f"{limited.id}.started").exists)
            with suppress(Exception):  # not every pool has time limits
                limited.get(timeout=1)
            Path(f"{limited.id}.go").touch()
        results.append(result := call(how).delay())
        wait_for(Path(f"{result.id}.started").exists)
        waiting = [call("waiting").delay() for _ in range(2)]
        waiting.append(call("waiting").apply_async(countdown=0.5, expires=0.4))
        waiting[0].revoke()
        results += waiting
        result.revoke(terminate=how == "terminate")
        wait_for(result.ready)
        Path(f"{result.id}.go").touch()
    wait_for(lambda: all(result.ready() for result in results))


def run_batches():
    for how in "success", "failure", "item fails":
        for result in [batch.delay(how) for _ in range(3)]:
            wait_for(result.ready)


def run_workflows():
    for how in "success", "failure", "cancel":
        run = workflow.delay(how)
        if how == "cancel":
            wait_for(Path("flow.started").exists)
            run.cancel()
        with suppress(Exception):
            run.get(timeout=30)
