from datetime import timedelta

import pytest

from leveret.task_protocol import clock


@pytest.fixture
def _virtual_time(monkeypatch, autojump_clock):
    zero = clock.now()
    now = autojump_clock.current_time
    monkeypatch.setattr(clock, "now", lambda: zero + timedelta(seconds=now()))


@pytest.fixture
def done():
    """The steps that were done, in their order."""
    return []
