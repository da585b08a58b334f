"""Generates health probes and workers' replies, and reads the commands' output as scripts do."""

import json
from importlib import import_module
from unittest.mock import patch

from click.testing import CliRunner

from leveret.tasks.app.control import flatten_reply
from leveret.tasks.worker.control import CUSTOM_COMMANDS
from tests.tasks.oracle.comparison import CELERY, Comparison
from tests.tasks.oracle.offline import offline

REPLIES = {
    "status": [{"ok": "pong"}],
    "inspect ping": [{"ok": "pong"}],
    "inspect active": [[], [{"name": "jobs.add"}]],
    "inspect registered": [["jobs.add"]],
    "inspect stats": [{"pid": 7}],
    "inspect weigh 3": [{"ok": "heavy"}],
    "control pool_grow 2": [{"ok": "pool will grow"}],
    "control rate_limit jobs.add 1/m": [{"error": "unknown task"}],
}
WORDS = ("pong", "OK", "ERROR", "- empty -", "jobs.add", '"pid": 7', "w0@farm:", "unknown task")


def generate(rng):
    command = rng.choice(list(REPLIES))
    replies = [{f"w{n}@farm": rng.choice(REPLIES[command])} for n in range(rng.randrange(3))]
    return {"words": command.split() + rng.choice([[], [], ["--json"]]), "replies": replies}


def observe(library, case):
    seen = {}

    def broadcast(command, arguments=None, callback=None, **_):
        seen["request"] = command, {name: value for name, value in arguments.items() if value}
        for reply in case["replies"] if callback else ():
            callback(reply)
        return case["replies"]

    control = import_module(f"{library}.worker.control")
    with (
        offline(library, {}) as made,
        patch.object(made.app.control, "broadcast", broadcast),
        patch.dict(control.Panel.data),
        patch.dict(control.Panel.meta if library == CELERY else CUSTOM_COMMANDS),
    ):
        control.inspect_command(name="weigh", args=[("count", int)])(lambda *_: None)
        command = import_module(f"{library}.bin.celery").celery
        done = CliRunner().invoke(command, ["-C", *case["words"]], default_map={"app": made.app})
    seen |= {word: word in done.stdout for word in WORDS} | {"exit code": done.exit_code}
    if "--json" in case["words"] and case["replies"]:
        seen["json"] = json.JSONDecoder().raw_decode(done.stdout)[0]
    elif case["words"][-1] in {"status", "ping"}:
        seen["text"] = done.stdout
    return seen


COMPARISON = Comparison(
    generate,
    observe,
    {
        "`control --json`": lambda found: (
            (found.aspect, found.case["words"][0]) == ("json", "control")
            and flatten_reply(found.celery) == found.leveret
        )
    },
)
