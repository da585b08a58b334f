"""Async tasks on Leveret. The caller doesn't use `app.open()`, like most web applications."""

import os

import backlog

from leveret.tasks import App, group

app = App("bench", broker=os.environ["BROKER"], backend="rpc://")


@app.task(ignore_result=True)
async def work():
    await backlog.work_async()


@app.task
async def answer():
    return 42


async def send():
    await work.send()


def send_group(size):
    group(work.s() for _ in range(size)).delay()


async def round_trip():
    result = await answer.send()
    assert 42 == await result


pipeline = getattr(app, "pipeline", None)  # a baseline may lack it
purge = app.control.purge
