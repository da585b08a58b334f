"""From Python 3.14 on, annotations may name what is only imported for type checkers."""

# ruff: noqa: F821 - that is the point

import sys

import pydantic
import pytest

from leveret.tasks.utils.functional import arity_greater, fun_takes_argument, head_from_fun

pytestmark = pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are not lazy yet")


class Order(pydantic.BaseModel):
    count: int


async def test_tasks_and_workflows_run(app, leveret_worker):
    seen = []

    def on_success(self, value: Missing, task_id, args, kwargs):
        seen.append(value)

    @app.task(unique=["price"], on_success=on_success)
    def double(price: Missing) -> Missing:
        return 2 * price

    @app.task(pydantic=True, bind=True)
    def count(self: Missing, order: Order, note: Missing | None = None) -> Missing[int]:
        return order.count

    @app.workflow
    async def total(flow: Missing, price: Missing) -> Missing:
        return await flow.call(double, price) + await flow.call(count, {"count": "3"})

    async with leveret_worker(app):
        assert 7 == await (await total.send(2))

    assert [4] == seen


def test_signal_handlers_are_called(app):
    seen = []

    def configured(sender: Missing, **_: Missing):
        seen.append(sender)

    app.on_after_configure.connect(configured)
    app.finalize()

    assert [app] == seen


def test_celerys_helpers_read_the_parameters():
    def function(price: Missing):
        pass

    head_from_fun(function)(1)
    assert fun_takes_argument("price", function)
    assert not arity_greater(function, 1)
