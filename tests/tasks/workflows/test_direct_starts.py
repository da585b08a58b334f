"""A workflow's own code starts a run outside a step, and the ID is in use."""

import pytest

from leveret.tasks.workflows import RunExists

pytestmark = pytest.mark.slow
WITHIN_S = 60


@pytest.fixture
def child(app):
    @app.workflow(name="child")
    async def child(flow, amount):
        await flow.wait_for("go")
        return amount

    return child


def test_each_replay_gets_the_refusal(app, child, leveret_worker):
    @app.workflow(name="main")
    async def main(flow):
        outcome = "started"
        try:
            child.start("7", 20)
        except RunExists:
            outcome = "refused"
        flow.query(lambda: outcome)
        return outcome

    with leveret_worker(app):
        child.start("7", 10)
        run = main.delay()
        assert run.result(WITHIN_S) == "refused"
    with leveret_worker(app):
        assert run.query("<lambda>", timeout=WITHIN_S) == "refused"


@pytest.mark.parametrize("is_async", [False, True])
def test_it_does_not_wait_for_a_run_that_needs_its_worker(app, child, leveret_worker, is_async):
    cancelling = child.with_options(if_exists="cancel")

    @app.workflow(name="main")
    async def main(flow):
        if is_async:
            await cancelling.start_async("7", 20)
        else:
            cancelling.start("7", 20)

    with leveret_worker(app):
        first = child.start("7", 10)
        with pytest.raises(TypeError, match=r"flow\.with_options\(id="):
            main.delay().result(WITHIN_S)
        first.signal("go")
        assert first.result(WITHIN_S) == 10
