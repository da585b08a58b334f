"""A run and the result of its signature agree about an ID that was revoked earlier."""

import pytest
import trio

from leveret.tasks.exceptions import TaskRevokedError
from leveret.testing.tasks import worker
from tests.support.http_api import managed


@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize("is_forgotten", [False, True])
async def test_a_run_does_not_begin_while_its_result_is_revoked(app, is_forgotten):
    charged = []

    @app.task(name="charge")
    async def charge():
        charged.append(True)

    @app.workflow(name="order")
    async def order(flow):
        await flow.call(charge)
        return "paid"

    async with managed() as here, worker(app, here.cluster.url):
        await here.api.call("POST", "/api/tasks/%2F/order-7/revoke", {})
        if is_forgotten:
            app.AsyncResult("order-7").forget()
        await trio.sleep(3)
        result = await order.s().set(task_id="order-7").send()
        await trio.sleep(10)
        if is_forgotten:
            assert "paid" == await result
        else:
            with pytest.raises(TaskRevokedError):
                await result
    assert is_forgotten == bool(charged)
