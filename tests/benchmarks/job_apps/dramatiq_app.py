"""Dramatiq on Redis, with its default middleware and its backend for results."""

import os

import backlog
import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

broker = RedisBroker(url=os.environ["BROKER"])
broker.add_middleware(Results(backend=RedisBackend(url=os.environ["BROKER"])))
dramatiq.set_broker(broker)


@dramatiq.actor
def work():
    backlog.work()


@dramatiq.actor(store_results=True)
def answer():
    return 42


def round_trip():
    assert 42 == answer.send().get_result(block=True, timeout=60_000)


send = work.send
purge = broker.flush_all
