"""The process that commits a call to an outbox waits for that call's result."""

import pytest
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import Session

from leveret.tasks.sqlalchemy import Outbox
from leveret.testing.blocking import broker
from leveret.testing.tasks import worker
from tests.support.waiting import WITHIN_S


@pytest.fixture
def bill(app):
    @app.task(name="bill", bind=True)
    def bill(self, amount):
        for step in range(5):
            self.update_state(state="PROGRESS", meta=step)
        return amount

    with broker() as running, app, worker(app, running.url):
        yield bill


@pytest.fixture
def outbox(bill, tmp_path):
    """An outbox that sends only when it is told to."""
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    outbox = Outbox(bill.app, MetaData(), engine=engine)
    outbox.table.create(engine)
    outbox._relay.wake = lambda: None
    yield outbox
    outbox.close()
    engine.dispose()


@pytest.mark.parametrize("is_chain", [False, True])
def test_a_commit_hides_the_earlier_result(bill, outbox, is_chain):
    for amount in 10, 20, 30:
        call = bill.s(amount) | bill.s() if is_chain else bill.s(amount)
        with Session(outbox.engine) as session, session.begin():
            result = outbox.call(session, call, task_id="invoice")

        assert "PENDING" == result.state
        with pytest.raises(TimeoutError):
            result.get(0.02)
        assert outbox.send_one()
        assert amount == result.get(WITHIN_S)


@pytest.mark.parametrize("is_savepoint", [False, True])
def test_a_rollback_keeps_the_earlier_result(bill, outbox, is_savepoint):
    first = bill.apply_async((10,), task_id="invoice")
    first.get(WITHIN_S)

    with Session(outbox.engine) as session:
        transaction = session.begin_nested() if is_savepoint else session.begin()
        outbox.call(session, bill.s(20), task_id="invoice")
        session.flush()
        transaction.rollback()
        session.commit()

    assert 10 == first.get(WITHIN_S)
