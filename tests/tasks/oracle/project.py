"""A Celery project whose tasks act out the calls of `programs.py`, and note all that they see.

Workers import it. As a script, it is the caller: it answers one line of JSON with another.
"""

import json
import os
import re
import signal
import sys
import threading
import time
from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

if __name__ == "__main__" and sys.argv[1] == "leveret":
    from leveret.tasks import install_as_celery

    install_as_celery()

from celery import Celery, Task, chain, chord, exceptions, group, signals
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded

app = Celery("project", backend="leveret://")
app.conf.update(
    worker_lost_wait=0.1,
    broker_transport_options={"confirm_publish": True},
    # The defaults of 4 s are too short for a busy machine.
    broker_connection_timeout=600,
    worker_proc_alive_timeout=600,
)
NOTES = Path(os.environ["ORACLE_NOTES"])
LIMIT_S = 0.5


class OutOfHay(Exception):
    pass


class AttrDict(dict):
    __getattr__ = dict.__getitem__


def nested_defaultdict():
    table = defaultdict(lambda: defaultdict(int))
    table["may"]["hay"] += 1
    return table


def error_that_holds_lock():
    error = OutOfHay("locked")
    error.lock = threading.Lock()
    return error


VALUES = {
    "none": lambda: None,
    "text": lambda: "hare \N{RABBIT}",
    "tuple": lambda: (1, (2.5, True)),
    "int_keys": lambda: {1: "one"},
    "nested_defaultdict": nested_defaultdict,
    "attr_dict": lambda: AttrDict(hay=1),
    "local_subclass": lambda: type("Row", (list,), {})([1, 2]),
    "datetime": lambda: datetime(2030, 1, 2, tzinfo=UTC),
    "decimal": lambda: Decimal("1.10"),
    "bytes": lambda: b"\xff\x00",
    "large": lambda: "x" * 100_000,
    "lock": threading.Lock,
    "object": object,
    "generator": lambda: (one for one in "ab"),
    "exception": lambda: OutOfHay("returned"),
}
ERRORS = {
    "plain": lambda: LookupError("no hare", 7),
    "no_args": KeyError,
    "odd_args": lambda: ValueError({"a": [1]}, None),
    "own_class": lambda: OutOfHay("barn"),
    "holds_lock": error_that_holds_lock,
    "ignore": Ignore,
    "reject": lambda: Reject("no", requeue=False),
}


def show(value):
    """Describe a value without what differs from run to run."""
    value = getattr(value, "exc", value) if type(value).__name__.endswith("Traceback") else value
    if isinstance(value, Ignore):
        return "Ignore"
    if isinstance(value, BaseException):
        is_own = isinstance(value, OutOfHay | LookupError | OSError) or type(value) is ValueError
        return type(value).__name__ + (show(value.args) if is_own else "")
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key!r}: {show(one)}" for key, one in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(show, value)) + "]"
    if isinstance(value, str) and len(value) > 1000:
        return f"<{len(value)} characters>"
    if isinstance(value, datetime):
        return value.isoformat()
    return re.sub(r"^<.*", f"<{type(value).__name__}>", repr(value))


def note(kwargs, what, *seen):
    """Append an observation to the notes of the call that has these keyword arguments."""
    if "call" in kwargs:
        line = json.dumps([kwargs["call"]["call"], " ".join([what, *map(show, seen)])])
        with (NOTES / kwargs["run"]).open("a") as file:
            file.write(line + "\n")


def hook(task, name, kwargs, *seen):
    """Note that a hook or a signal handler runs, and misbehave in it if the call says so."""
    note(kwargs, name, *seen)
    call = kwargs.get("call", {})
    if call.get("retries_in") == name and task.request.id and not task.request.retries:
        task.retry(countdown=0)
    if call.get("fails_in") == name:
        raise OutOfHay(name)


class Noting(Task):
    def before_start(self, task_id, args, kwargs):
        hook(self, "before_start", kwargs, args)

    def on_success(self, retval, task_id, args, kwargs):
        hook(self, "on_success", kwargs, retval)

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        hook(self, "on_retry", kwargs, exc, einfo.exception)

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        hook(self, "on_failure", kwargs, exc, einfo.exception)

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        hook(self, "after_return", kwargs, status, retval)


@signals.task_prerun.connect
def on_prerun(task, args, kwargs, **more):
    hook(task, "task_prerun", kwargs, sorted(more))


@signals.task_postrun.connect
def on_postrun(task, kwargs, state, retval, **_):
    hook(task, "task_postrun", kwargs, state, retval)


@signals.task_success.connect
def on_success(sender, result, **more):
    hook(sender, "task_success", sender.request.kwargs, result, sorted(more))


@signals.task_failure.connect
def on_failure(sender, kwargs, exception, **more):
    hook(sender, "task_failure", kwargs, exception, sorted(more))


@signals.task_retry.connect
def on_retry(sender, request, reason, **_):
    hook(sender, "task_retry", request.kwargs, reason.exc)


@signals.task_revoked.connect
def on_revoked(request, terminated, expired, signum, **_):
    note(request.kwargs, "task_revoked", terminated, bool(expired), signum and int(signum))


def report_progress(task, kind):
    meta = {"done": 0}
    if kind == "failure":
        task.update_state(state="FAILURE", meta=OutOfHay("reported"))
    for done in range({"often": 5, "changed_later": 2, "failure": 0}.get(kind, 1)):
        meta["done"] = done
        task.update_state(state="PROGRESS", meta=VALUES[kind]() if kind in VALUES else meta)
    meta["done"] = "never reported"


def retry(task, kind):
    error = ConnectionError("later")
    if kind == "not_thrown":
        task.retry(exc=error, countdown=0, throw=False)
    elif kind in {"swallowed", "ignored"}:
        with suppress(Exception):
            task.retry(exc=error, countdown=0)
        if kind == "ignored":
            raise Ignore
    elif kind == "new_args":
        raise task.retry(args=[nested_defaultdict()], countdown=0)
    elif kind == "args_cleared":
        batch = ["unsent"]
        try:
            raise task.retry(args=[batch], countdown=0)
        finally:
            batch.clear()
    else:
        try:
            raise task.retry(exc=error, countdown=0)
        finally:
            if kind == "finally_fails":
                raise OSError("closed already")


def interrupt(task, kind):
    if kind == "crash":
        os._exit(7)
    with suppress(*[SoftTimeLimitExceeded] if kind == "soft_signal_caught" else []):
        if kind == "terminate":
            app.control.revoke(task.request.id, terminate=True)
        elif kind.startswith("soft_signal"):  # what both workers send at the soft time limit
            os.kill(os.getpid(), signal.SIGUSR1)
        for _ in range(6000):  # a signal that comes just before a sleep doesn't end it
            time.sleep(0.1)


def act(self, *args, call, run, queues):
    request = self.request
    kwargs = {"call": call, "run": run}
    place = request.id.replace(run, ""), request.group_index, bool(request.chord)
    note(kwargs, "run", args, request.retries, *place, request.replaced_task_nesting)
    if "progress" in call:
        report_progress(self, call["progress"])
    if "retry" in call and (not request.retries or call["retry"] == "always"):
        retry(self, call["retry"])
    if "interrupted" in call:
        interrupt(self, call["interrupted"])
    if call.get("raises") in ERRORS:
        error = ERRORS[call["raises"]]()
        raise error
    mark = NOTES / f"{run}.{call['call']}.requeued"
    if call.get("raises") == "requeue" and self.acks_late and not mark.exists():
        mark.touch()
        raise Reject("again", requeue=True)
    if "replace" in call:
        with suppress(*[Exception] if "swallows_replace" in call else []):
            return self.replace(build(call["replace"], run, queues, is_replacement=True))
    return VALUES[call["returns"]]() if "returns" in call else call["call"]


for name, options in {
    "plain": {},
    "acks_late": {"acks_late": True},
    "tracked": {"track_started": True},
    "ignored": {"ignore_result": True},
    "autoretry": {"autoretry_for": (LookupError, OutOfHay), "default_retry_delay": 0},
    "no_retries": {"max_retries": 0},
}.items():
    app.task(name=name, bind=True, base=Noting, **{"max_retries": 2} | options)(act)


@app.task(name="errback.inline")
def inline_errback(request, error, traceback, *, of, run):
    note({"call": {"call": f"{of} errback"}, "run": run}, "inline", error)


@app.task(name="errback.task")
def task_errback(task_id, *, of, run):
    note({"call": {"call": f"{of} errback"}, "run": run}, "task", task_id.replace(run, ""))


@app.task(name="barrier")
def barrier():
    """Ends after the tasks that were in its queue before it."""
    return True


def build(program, run, queues, *, is_replacement=False):
    """Return a program's signature. Its calls take turns among `queues`."""
    for kind, combine in (("chain", chain), ("group", group), ("chord", chord)):
        if kind in program:
            parts = [build(one, run, queues) for one in program[kind]]
            if is_replacement and kind == "chain":
                parts[-1] = build(program[kind][-1], run, queues, is_replacement=True)
            if kind == "chord":
                return chord(
                    parts, build(program["body"], run, queues, is_replacement=is_replacement)
                )
            return combine(parts)
    number = program["call"]
    queue = queues[number % len(queues)]
    made = app.tasks[program.get("task", "plain")].s(call=program, run=run, queues=queues)
    made.set(queue=queue, immutable="immutable" in program)
    if not is_replacement:
        made.set(task_id=f"{run}-{number}")
    if program.get("skipped") == "expired":
        made.set(expires="2020-01-01T00:00:00+00:00")
    if (limit := program.get("interrupted")) in {"soft_limit", "hard_limit"}:
        made.set(**{"soft_time_limit" if limit == "soft_limit" else "time_limit": LIMIT_S})
    if "link" in program:
        made.link(build(program["link"], run, queues))
    if "errback" in program:
        errback = app.tasks["errback." + program["errback"]]
        made.link_error(errback.s(of=number, run=run).set(queue=queue))
    return made


def serve_request(verb, arguments):
    if verb == "revoke":
        ids, workers = arguments
        app.control.revoke(ids, destination=workers)
        return app.control.ping(workers, timeout=120)  # they have handled the revocations
    if verb == "send":
        return build(*arguments).apply_async() and None
    if verb == "barrier":
        queue, timeout_s = arguments
        with suppress(exceptions.TimeoutError):
            return barrier.apply_async(queue=queue).get(timeout_s)
        return False
    results = {id_: app.AsyncResult(id_) for id_ in arguments}
    return {id_: f"{one.state} {show(one.result)}" for id_, one in results.items()}


# Celery's own tasks, such as celery.accumulate, stay with the worker that sends them.
app.conf.task_default_queue = os.environ.get("ORACLE_QUEUE", "celery")

if __name__ == "__main__":
    for request_line in sys.stdin:
        print(json.dumps(serve_request(*json.loads(request_line))), flush=True)
