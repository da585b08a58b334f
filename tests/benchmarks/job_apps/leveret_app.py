"""Plain tasks on Leveret, with the default settings."""

import os

import backlog

from leveret.tasks import App, group

app = App("bench", broker=os.environ["BROKER"], backend="rpc://")


@app.task(ignore_result=True)
def work():
    backlog.work()


@app.task
def answer():
    return 42


def send_group(size):
    group(work.s() for _ in range(size)).delay()


def round_trip():
    assert 42 == answer.delay().get(timeout=60)


send = work.delay
pipeline = getattr(app, "pipeline", None)  # a baseline may lack it
purge = app.control.purge
