"""Celery on Redis. It only sends, because `bench_tasks.py` measures its worker."""

import os

import backlog
from celery import Celery

app = Celery("bench", broker=os.environ["BROKER"])


@app.task(ignore_result=True)
def work():
    backlog.work()


send = work.delay
purge = app.control.purge
