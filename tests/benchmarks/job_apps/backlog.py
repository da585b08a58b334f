"""The tasks' bodies. They note in a file when a backlog's first task starts and its last ends."""

import asyncio
import itertools
import os
import time
from pathlib import Path

SIZE = int(os.environ.get("BACKLOG_SIZE", "0"))
SLEEP_S = float(os.environ.get("BACKLOG_SLEEP_S", "0"))
_started = itertools.count(1)
_ended = itertools.count(1)


def work():
    _count(_started, 1)
    _count(_ended, SIZE)


async def work_async():
    _count(_started, 1)
    if SLEEP_S:
        await asyncio.sleep(SLEEP_S)
    _count(_ended, SIZE)


def _count(counter, noted):
    if next(counter) == noted:
        with Path(os.environ["BACKLOG_TIMES"]).open("a") as file:
            file.write(f"{time.monotonic()}\n")
