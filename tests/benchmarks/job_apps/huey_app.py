"""Huey on Redis. With `notify_result`, the caller doesn't poll for a result."""

import os

import backlog
from huey import RedisHuey

huey = RedisHuey(url=os.environ["BROKER"], notify_result=True, acks="HUEY_ACKS" in os.environ)


@huey.task()
def work():
    backlog.work()  # Huey doesn't store a result of None


@huey.task()
def answer():
    return 42


def round_trip():
    assert 42 == answer().get(blocking=True, timeout=60)


send = work
purge = huey.flush
