"""A task workload: workers in this process, and callers that wait for the results."""

from __future__ import annotations

from typing import Final

import trio

from chaos.history import Called
from chaos.workloads.clients import ClientContext
from leveret.client import ClientError
from leveret.tasks import App
from leveret.tasks.exceptions import OperationalError
from leveret.tasks.worker import Worker

CALLS_PER_S: Final = 5.0
"""The number of task calls per second that each caller makes."""
RESULT_TIMEOUT_S: Final = 60.0
"""The timeout for a task's result, which must be met even during faults."""
RETRY_DELAY_S: Final = 1.0


def _make_app(clients: ClientContext) -> App:
    app = App("farm", broker=";".join(clients.cluster.urls), backend="rpc://", set_as_current=False)

    @app.task(name="add")
    async def add(left: int, right: int) -> int:
        return left + right

    return app


async def run_worker_forever(clients: ClientContext, name: str) -> None:
    """Run a task worker, and restart it if it loses the broker, until the test stops consuming."""
    while clients.is_consuming:
        worker = Worker(_make_app(clients), hostname=name, concurrency=4)
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(worker.run)
                while clients.is_consuming:  # noqa: ASYNC110 - threads read the flag, too
                    await trio.sleep(RETRY_DELAY_S)
                worker.stop()
        except* ClientError:
            clients.client_errors["worker without a broker"] += 1
            await trio.sleep(RETRY_DELAY_S)


async def call_tasks_forever(clients: ClientContext, name: str) -> None:
    """Call a task and wait for its result, repeatedly, until publishing stops."""
    rng = clients.rng(name)
    app = _make_app(clients)
    while clients.is_publishing:
        try:
            async with app.open():
                while clients.is_publishing:
                    await trio.sleep(rng.expovariate(CALLS_PER_S))
                    await _call_and_record(clients, app, rng.randrange(1000), rng.randrange(1000))
        except (ClientError, OperationalError) as error:
            clients.client_errors[type(error).__name__] += 1
            await trio.sleep(RETRY_DELAY_S)


async def _call_and_record(clients: ClientContext, app: App, left: int, right: int) -> None:
    result = await app.tasks["add"].send(left, right)
    began, value = clients.now(), None
    with trio.move_on_after(RESULT_TIMEOUT_S) as limit:
        value = await result
    until = float("inf") if limit.cancelled_caught else clients.now()
    clients.history.add(Called(began, until, is_right=value == left + right))
