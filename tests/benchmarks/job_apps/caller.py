"""Calls the tasks of the app that its argument names, as `bench_tasks.call` asks it to.

Each app has `send`, which calls a task and wants no result, `round_trip`, which also waits for the
result, and `purge`. They may be async. An app that can send many calls at once has `send_group`.
For "pipeline", the loop of `send` runs inside the app's `pipeline` block, if it has one.
"""

import asyncio
import importlib
import inspect
import json
import sys
import time
from contextlib import nullcontext

GROUP_SIZE = 1_000

app = importlib.import_module(sys.argv[1])
open_pipeline = getattr(app, "pipeline", None) or nullcontext
runner = asyncio.Runner(loop_factory=getattr(app, "new_event_loop", None))


def repeat(function, count):
    """Return the seconds that each call took."""
    if inspect.iscoroutinefunction(function):
        return runner.run(repeat_async(function, count))
    times = []
    for _ in range(count):
        begun = time.perf_counter()
        function()
        times.append(time.perf_counter() - begun)
    return times


async def repeat_async(function, count):
    times = []
    for _ in range(count):
        begun = time.perf_counter()
        await function()
        times.append(time.perf_counter() - begun)
    return times


def send_in_pipeline(count):
    if inspect.iscoroutinefunction(app.send):
        return runner.run(send_in_pipeline_async(count))
    with open_pipeline():
        return repeat(app.send, count)


async def send_in_pipeline_async(count):
    async with open_pipeline():
        return await repeat_async(app.send, count)


def run(name, count):
    if name == "pipeline":
        send_in_pipeline(count)
        return []  # a call returns before its confirm, so its time is no latency
    if name == "backlog":
        name = "send_group" if hasattr(app, "send_group") else "send"
    if name == "send_group":
        repeat(lambda: app.send_group(GROUP_SIZE), count // GROUP_SIZE)
        return []
    return repeat(getattr(app, name), count)


run("send", 20)  # connects
run("purge", 1)
print("ready", flush=True)
for line in sys.stdin:
    name, count = line.split()
    begun = time.perf_counter()
    times = run(name, int(count))
    print(json.dumps([time.perf_counter() - begun, sorted(times)]), flush=True)
