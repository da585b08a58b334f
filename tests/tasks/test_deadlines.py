"""The `timeout` of a blocking call also covers its requests to a broker that doesn't answer."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from uuid import uuid4

import celery
import pytest

from leveret.tasks import App, control
from leveret.tasks.endpoint.deadlines import BrokerTimeout, Deadline


def test_each_call_ends_before_the_attempt_to_connect_does(monkeypatch):
    monkeypatch.setattr(control, "REQUEST_MIN_S", 0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}/?connection_timeout=600000"
        app = App(broker=f"amqp://{address}", backend="rpc://", set_as_current=False)
        app.conf.task_publish_timeout = None
        celerys = celery.Celery(backend=f"leveret://{address}", set_as_current=False)

        @app.workflow
        async def order(flow):
            pass

        run, result = order.run("7"), app.AsyncResult(str(uuid4()))
        calls = [
            result.get,
            lambda timeout: result.get(timeout, on_message=print),
            app.GroupResult("group", [result]).get,
            run.result,
            run.status,
            lambda timeout: run.query("total", timeout=timeout),
            lambda timeout: run.update("paid", timeout=timeout),
            app.control.ping,
        ]
        with ThreadPoolExecutor(len(calls)) as threads:
            ends = [threads.submit(call, timeout=0.01) for call in calls]
            with pytest.raises(celery.exceptions.TimeoutError):
                celerys.AsyncResult(result.id).get(timeout=0.01)
        assert [BrokerTimeout] * len(calls) == [type(end.exception()) for end in ends]


def test_a_block_that_opens_too_late_is_closed():
    may_open, is_closed = threading.Event(), threading.Event()

    @contextmanager
    def block():
        may_open.wait()
        yield
        is_closed.set()

    with pytest.raises(BrokerTimeout), Deadline(0, min_s=0).enter(block):
        pass
    may_open.set()
    assert is_closed.wait(60)
