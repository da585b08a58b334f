"""Starts workers up to where they would connect, and prints what they have selected.

The argument is `celery` or `leveret.tasks`. Each line of the input is a case of `command_lines`.
"""
# ruff: noqa: PLC0415 - the argument decides what `import celery` returns

import importlib
import json
import logging
import os
import sys
import tempfile
from logging.handlers import BufferingHandler
from pathlib import Path
from types import ModuleType

import click

SIGNALS = (
    "user_preload_options",
    "import_modules",
    "celeryd_init",
    "worker_init",
    "celeryd_after_setup",
)
LOGGERS = ("", "celery", "celery.task", "shop")
OUTPUT = os.dup(1)


class Project(ModuleType):
    def __init__(self, case):
        from celery import Celery, signals
        from kombu import Queue

        super().__init__("proj")
        self.case = case
        self.signals = signals
        self.handlers = {}
        self.seen = {}
        self.app = Celery("proj", broker="amqp://broker.invalid", include=["jobs"])
        self.app.conf.update(case["settings"])
        self.app.conf.task_queues = [Queue(name) for name in case["queues"]] or None
        Path("jobs.py").write_text("import proj; proj.act('task module')")
        for name in ("celeryd_init", "celeryd_after_setup"):
            getattr(signals, name).connect(lambda signal, **_: self.act(signal.name), weak=False)
        self.order = []
        for signal in (self.app.on_after_finalize, *(getattr(signals, name) for name in SIGNALS)):
            signal.connect(self.note_signal, weak=False)
        self.app.user_options["preload"].add(click.Option(["--zone"], default="south"))
        sys.modules["proj"] = self
        self.set_up_discovery(case["discovery"])
        self.act("app module")

    def note_signal(self, signal, options=None, **_):
        self.order.append([signal.name.removeprefix("app."), options and options["zone"]])

    def set_up_discovery(self, how):
        def discover(**_):
            self.app.autodiscover_tasks(["plugin"], force=how != "lazy")

        Path("plugin").mkdir()
        Path("plugin/tasks.py").write_text("import proj; proj.act('plugin')")
        if how == "forced in a handler":
            self.signals.import_modules.connect(discover, weak=False)
        elif how:
            discover()

    def act(self, moment):
        self.order.append(moment)
        for when, verb, name in self.case["actions"]:
            if when != moment:
                continue
            if verb == "add handler":
                self.add_handler(f"{when} {name}", logging.getLogger(name))
            elif verb == "connect":
                getattr(self.signals, name).connect(self.on_logging_signal, weak=False)
            else:
                getattr(self.app.amqp.queues, verb)(name)

    def add_handler(self, key, logger):
        logger.addHandler(self.handlers.setdefault(key, BufferingHandler(1000)))

    def on_logging_signal(self, signal, logger=logging.root, **details):
        self.note_signal(signal)
        count = sum(not isinstance(one, logging.NullHandler) for one in logger.handlers)
        self.seen[signal.name] = [details["format"], details["loglevel"], count]
        self.add_handler(signal.name, logger)

    def report(self, **selected):
        from celery.utils.log import get_task_logger

        for logger in (*map(logging.getLogger, LOGGERS), get_task_logger("jobs")):
            for level in range(10, 60, 10):
                logger.log(level, "probe %s %d", logger.name, level)
        print("printed line", flush=True)
        lines = {key: [r.getMessage() for r in one.buffer] for key, one in self.handlers.items()}
        # Without their times and names of processes.
        for file in Path().glob("*.log"):
            text = file.read_text().splitlines()
            lines[file.name] = [one.rpartition("Process] ")[2] for one in text]
        logs = {key: [one for one in found if "probe " in one] for key, found in lines.items()}
        logs = {key: found for key, found in logs.items() if found}
        printed = sorted(key for key, found in lines.items() if "printed line" in str(found))
        selected["order"] = self.order
        finish({**selected, "logs": logs, "printed to": printed, "logging signals": self.seen})


def finish(answer):
    os.write(OUTPUT, json.dumps(answer).encode() + b"\n")
    os._exit(0)


def celerys_command():
    from celery.apps.worker import Worker
    from celery.bin.celery import main

    def start(worker):
        worker.on_start()
        pool = worker.pool_cls.__module__.rpartition(".")[2].replace("thread", "threads")
        bounds = worker.autoscale or [worker.concurrency] * 2
        sys.modules["proj"].report(
            queues=sorted(worker.app.amqp.queues.consume_from),
            name=worker.hostname,
            pool=pool,
            concurrency=None if pool == "solo" else [max(one, 1) for one in bounds],
            events=bool(worker.task_events),
            limits=[worker.time_limit, worker.soft_time_limit, worker.max_tasks_per_child],
        )

    for name in ("worker.consumer", "worker.components", "concurrency.prefork", "app.amqp"):
        importlib.import_module(f"celery.{name}")  # once, instead of after each fork
    Worker.start = start
    Worker.emit_banner = lambda _: None
    return main


def our_command():
    import trio

    from leveret.cli.main import main
    from leveret.cli.tasks import running
    from leveret.cli.tasks import worker as command
    from leveret.tasks import install_as_celery

    def start(worker, _):
        conf = worker.app.conf
        pool = worker.pools.celery_pool
        scaler = worker._autoscaler
        bounds = scaler.bounds if scaler else [worker.concurrency] * 2
        limits = "task_time_limit", "task_soft_time_limit", "worker_max_tasks_per_child"
        worker.app._open_transport = lambda *_: sys.modules["proj"].report(
            queues=sorted(one.name for one in worker.queues),
            name=worker.hostname,
            pool=pool,
            concurrency=None if pool == "solo" else bounds,
            events=worker.events.task_events_enabled,
            limits=[conf[name] for name in limits],
        )
        trio.run(worker.run)

    install_as_celery()
    running.Worker.run_in_main_thread = start
    command.fork_supervised = lambda: None
    return main


def launch(words, *, is_nested):
    """Run the command line as a project's launcher does, without `-A`."""
    from celery.bin.celery import celery

    celery.commands.pop("shell", None)
    if is_nested:
        click.Group(commands=[celery])(["celery", *words])
    celery(words, auto_envvar_prefix="CELERY")


def run_case(main, case, folder):
    try:
        os.chdir(folder)
        sys.path.insert(0, folder)
        os.environ.update(case["environment"], C_FORCE_ROOT="1")
        for fd in (1, 2):
            os.dup2(os.open("terminal.log", os.O_WRONLY | os.O_APPEND | os.O_CREAT), fd)
        Project(case)
        words = [word for pair in case["options"].items() for word in pair if word is not None]
        sys.argv[1:] = ["-A", "proj", "worker", *words]
        if case["launcher"]:
            launch(["worker", *words], is_nested=case["launcher"] == "nested")
        main()
    finally:
        finish({"refused": True})


if __name__ == "__main__":
    command = celerys_command() if sys.argv[1] == "celery" else our_command()
    for line in sys.stdin:
        with tempfile.TemporaryDirectory() as folder:
            if not os.fork():
                run_case(command, json.loads(line), folder)
            os.wait()
