import pytest


@pytest.fixture
def done():
    """The steps that were done, in their order."""
    return []


@pytest.fixture(autouse=True)
def _withdrawn_signals(leveret_drops):
    """An operator's retry deletes the copies of the signals that the run can read again."""
    leveret_drops.expect("cancelled", "celery.failed-calls.workflow.*")
