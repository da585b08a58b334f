"""A project that imports Celery, with workers and callers in processes of their own."""

import json
import sys
import textwrap
from contextlib import ExitStack

from tests.support.forking import TASKS, ForkedProcess, fork_server, run_forked
from tests.support.tasks.commands import running
from tests.support.waiting import WITHIN_S, wait_until

HEAD = """
from leveret.tasks import install_as_celery
install_as_celery()
import json, os, time
from celery import Celery, Task, chord, group, shared_task, signals

def note(*words):
    with open("notes", "a") as notes:
        notes.write(json.dumps(words) + "\\n")
"""
CANVAS = """
@shared_task(bind=True)
def job(self, name):
    if name == "retry" and not self.request.retries:
        raise self.retry(countdown=0)
    if name == "replaced":
        self.replace(job.si("replacement"))
    if name == "failure":
        raise LookupError("no hay")
    note(name, observe())

@shared_task
def errback(request, error, traceback, name):
    import sys
    assert sys.exc_info()[1] is error
    note(name, observe())

def send_canvas():
    (job.si("first") | job.si("second"))()
    job.apply_async(("linked",), link=job.si("callback"))
    chord([job.si("part 1"), job.si("part 2")], job.si("body"))()
    job.delay("retry")
    job.delay("replaced")
    job.apply_async(("failure",), link_error=[errback.s("errback"), job.si("errback task")])
    chord([job.si("failure")], job.si("never").on_error(errback.s("chord errback")))()
"""
"""Tasks with each kind of follow-up. They note what the project's `observe()` returns."""
CANVAS_NAMES = (
    *("first", "second", "linked", "callback", "part 1", "part 2", "body", "retry"),
    *("replacement", "errback", "errback task", "chord errback"),
)


ASYNC_CANVAS = "import asyncio\nfrom asgiref.sync import sync_to_async\n" + CANVAS.replace(
    "def job(self, name):", "async def job(self, name):\n    await asyncio.sleep(0.01)"
).replace("observe()", "await sync_to_async(observe)()", 1)
OUTBOX_CANVAS = (
    CANVAS.partition("def send_canvas")[0]
    + """
def send_canvas():
    from sqlalchemy import MetaData, create_engine
    from sqlalchemy.orm import Session
    from leveret.tasks.sqlalchemy import Outbox

    outbox, engine = Outbox(app, MetaData()), create_engine(f"sqlite:///{time.time_ns()}.db")
    outbox.table.create(engine)
    with Session(engine) as session:
        for call in (
            job.si("first") | job.si("second"),
            job.si("linked").set(link=job.si("callback")),
            chord([job.si("part 1"), job.si("part 2")], job.si("body")),
            job.si("retry"),
            job.si("replaced"),
            job.si("failure").set(link_error=[errback.s("errback"), job.si("errback task")]),
            chord([job.si("failure")], job.si("never").on_error(errback.s("chord errback"))),
        ):
            outbox.call(session, call)
        session.commit()
"""
)
CANVAS_FORMS = {"def": CANVAS, "async def": ASYNC_CANVAS, "outbox": OUTBOX_CANVAS}


def canvas_notes(*values):
    """Return the notes of one `send_canvas()` for each value."""
    return sorted(([name, value] for name in CANVAS_NAMES for value in values), key=str)


class Project(ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self._processes = []
        (folder / "notes").touch()

    def write(self, name, *texts):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_text("\n".join(map(textwrap.dedent, texts)))

    def define(self, *texts):
        self.write("proj.py", HEAD, *texts)

    def start(self, verb, *options):
        main = "from leveret.cli.main import main; main()"
        command = ["-c", main, "-A", "proj", verb, "--as-celery", *options]
        if "gevent" in options:
            return self.start_python(*command)
        # The project's first line imports the same as the server, so the order of imports is kept.
        server = fork_server(TASKS, "workers")
        with (self.folder / f"{len(self._processes)}.log").open("wb") as log:
            process = ForkedProcess(
                server, [sys.executable, *command], stdout=log, stderr=log, cwd=self.folder
            )
        self.callback(process.wait, WITHIN_S)
        self.callback(process.terminate)
        self._processes.append(process)
        return process

    def start_python(self, *command):
        log = f"{len(self._processes)}.log"
        self._processes.append(self.enter_context(running(command, self.folder, log)))
        return self._processes[-1]

    def call(self, text):
        """Run a caller, and return the words that it prints."""
        command = [sys.executable, "-c", "from proj import *\n" + textwrap.dedent(text)]
        done = run_forked(TASKS, command, timeout=WITHIN_S, cwd=self.folder)
        assert done.returncode == 0, done.stderr[-3000:]
        return done.stdout.split()

    def notes(self, count=0):
        """Return the sorted notes, once there are `count` of them."""
        read = (self.folder / "notes").read_text
        self.wait_until(lambda: read().count("\n") >= count)
        return sorted(map(json.loads, read().splitlines()), key=str)

    def wait_until(self, condition):
        def logs():
            files = [*self.folder.glob("*.log"), self.folder / "notes"]
            return "\n".join(one.read_text()[-3000:] for one in files)

        wait_until(lambda: condition() or any(one.poll() for one in self._processes), logs)
        assert condition(), logs()
