"""Taskiq on a Redis stream, which is its only broker for Redis with acknowledgements."""

import os
from contextlib import suppress

import backlog
from redis import Redis
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

with suppress(ImportError):  # Taskiq's worker uses uvloop if it can, so the caller does too
    from uvloop import new_event_loop  # noqa: F401

URL = os.environ["BROKER"]

broker = RedisStreamBroker(URL, consumer_id="0")  # also reads calls from before the worker's start
if not backlog.SIZE:  # with a backend, every task would store its result
    broker = broker.with_result_backend(RedisAsyncResultBackend(URL, result_ex_time=3600))


@broker.task(task_name="work")
async def work():
    await backlog.work_async()


@broker.task(task_name="answer")
async def answer():
    return 42


async def send():
    await work.kiq()


async def round_trip():
    call = await answer.kiq()
    result = await call.wait_result(check_interval=0.001, timeout=60)
    assert 42 == result.return_value


purge = Redis.from_url(URL).flushall
