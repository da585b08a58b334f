"""Generates a worker's options, settings and start-up code, for `worker_probe`."""

import atexit
import json
import subprocess
import sys
from functools import cache
from pathlib import Path

from tests.tasks.oracle.comparison import Comparison

OPTIONS = {
    "-Q": ["a", "a,b", "b,new", "a,a", "celery,b"],
    "-X": ["b", "a,b", "celery", "unknown"],
    "-P": ["prefork", "solo", "threads", "processes"],
    "-c": ["0", "1", "7"],
    "-n": ["w1@%h", "w1@%n.farm", "w1@", "@field", "w1"],
    "-f": ["all.log", "%n%I.log", "%p-%i-%d.log"],
    "-E": [None],
    "-O": ["fair"],
    "--autoscale": ["8,2", "2,8", "5", "4,0"],
    "--time-limit": ["30"],
    "--soft-time-limit": ["2.5"],
    "--max-tasks-per-child": ["9"],
    "--pool-start-method": ["fork"],
}
SETTINGS = {
    "task_default_queue": ["a", "main"],
    "task_create_missing_queues": [True, False],
    "task_routes": [{"jobs.*": {"queue": "routed"}}],
    "task_time_limit": [60],
    "worker_direct": [True],
    "worker_pool": ["solo", "threads", "celery.concurrency.prefork:TaskPool"],
    "worker_send_task_events": [True],
    "worker_max_tasks_per_child": [100],
    "worker_hijack_root_logger": [False],
    "worker_redirect_stdouts": [False],
    "worker_redirect_stdouts_level": ["INFO", "ERROR"],
    "worker_log_format": ["%(name)s %(levelname)s %(message)s"],
    "worker_task_log_format": ["<%(task_name)s> %(message)s"],
}
ENVIRONMENT = {"CELERY_WORKER_QUEUES": ["b,c"], "CELERY_WORKER_CONCURRENCY": ["6"]}
ACTIONS = {
    "add handler": ["", "", "celery", "celery.task", "shop"],
    "connect": ["setup_logging", "after_setup_logger", "after_setup_task_logger"],
    "select": [["a"], ["b", "c"]],
    "deselect": ["a", ["b", "celery"]],
    "select_add": ["extra", "b"],
}
MOMENTS = ["app module", "task module", "celeryd_init", "celeryd_after_setup"]


def generate(rng):
    def some(choices, share):
        return {name: rng.choice(one) for name, one in choices.items() if rng.random() < share}

    verbs = rng.choices(list(ACTIONS), [5, 4, 1, 1, 1], k=rng.randrange(4))
    level = rng.choice(["debug", "INFO", "info", "WARNING", "error", "CRITICAL", "FATAL"])
    case = {
        "options": some(OPTIONS, 0.3) | some({"-l": [level]}, 0.95),
        # The default concurrency depends on the machine.
        "settings": some(SETTINGS, 0.3) | {"worker_concurrency": rng.choice([3, "4"])},
        "environment": some(ENVIRONMENT, 0.1),
        "queues": rng.choice([[], ["a", "b", "c"], ["celery", "a", "b", "c"]]),
        "actions": [[rng.choice(MOMENTS), verb, rng.choice(ACTIONS[verb])] for verb in verbs],
    }
    if not case["queues"]:  # or `select` would fail inside a handler
        case["settings"].pop("task_create_missing_queues", None)
    if "threads" in {case["options"].get("-P"), case["settings"].get("worker_pool")}:
        case["options"].pop("--autoscale", None)  # Celery refuses it
    case["discovery"] = rng.choice([None, "lazy", "forced", "forced in a handler"])
    case["launcher"] = rng.choice([None, "plain", "nested"])
    case["options"] |= some({"--zone": ["north"]}, 0.3)  # the project's own option
    if case["launcher"] == "nested":  # the outer command decides which variables Celery reads
        case["environment"] = {}
    return case


@cache
def _probe(library):
    command = [sys.executable, "-P", Path(__file__).with_name("worker_probe.py"), library]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    atexit.register(process.communicate)
    return process


def observe(library, case):
    print(json.dumps(case), file=_probe(library).stdin, flush=True)
    return json.loads(_probe(library).stdout.readline())


def _has_a_bare_name(found):
    options = found.case["options"]
    aspects = ["name"]
    aspects += ["queues"] if found.case["settings"].get("worker_direct") else []
    aspects += ["logs", "printed to"] if "%" in options.get("-f", "") else []
    return options.get("-n") == "w1" and found.aspect in aspects


def _keeps_an_added_queue(found):
    added = {name for _, verb, name in found.case["actions"] if verb == "select_add"}
    celerys, ours = (set(one or ()) for one in (found.celery, found.leveret))
    return celerys < ours and all(one in added or one.endswith(".dq2") for one in ours - celerys)


COMPARISON = Comparison(
    generate,
    observe,
    {
        "`-n w1`, without an `@`": _has_a_bare_name,
        "Queues from `select_add()` and `worker_direct`": lambda found: (
            found.aspect == "queues" and _keeps_an_added_queue(found)
        ),
        "`-P prefork` with another `worker_pool`": lambda found: (
            found.case["options"].get("-P") == "prefork"
            and (found.aspect, found.celery)
            in [("pool", "solo"), ("pool", "threads"), ("concurrency", None)]
        ),
        "The log level without `-l`": lambda found: (
            "-l" not in found.case["options"]
            and found.aspect in {"logs", "printed to", "logging signals"}
        ),
        "`print`, if `setup_logging` gets a handler too late to run": lambda found: (
            found.aspect == "printed to"
            and ["celeryd_after_setup", "connect", "setup_logging"] in found.case["actions"]
        ),
        "Output that isn't logged, with `-f`": lambda found: (
            "-f" in found.case["options"]
            and (found.aspect, found.celery) == ("printed to", ["terminal.log"])
            and len(found.leveret or ()) == 1
        ),
    },
)
