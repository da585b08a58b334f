"""No turn grows with the number of things, and memory and disk follow what is alive."""

import pytest

from leveret.actors import pacing
from leveret.broker.queues.leader import timers
from tests.size.finder import age_faults, size_faults
from tests.size.kinds import KINDS

IN_CI = (
    "acknowledged",
    "delayed",
    "groups",
    "entries",
    "queues",
    "backlogs",
    "consumers",
    "transactions",
)
"""Counting lines is slow, so the other kinds' sizes are left to the soak tests."""


@pytest.mark.parametrize("kind", IN_CI)
def test_ten_times_the_things_make_no_turn_longer(kind: str) -> None:
    assert [] == list(size_faults(kind))


@pytest.mark.parametrize("kind", KINDS)
def test_waves_of_things_leave_nothing_behind(kind: str) -> None:
    assert [] == list(age_faults(kind))


@pytest.mark.soak
@pytest.mark.parametrize("kind", KINDS)
def test_no_turn_is_longer_with_still_more_things(kind: str) -> None:
    assert [] == list(size_faults(kind, scale=4))


@pytest.mark.soak
@pytest.mark.parametrize("kind", KINDS)
def test_larger_waves_leave_nothing_behind_in_a_cluster(kind: str) -> None:
    assert [] == list(age_faults(kind, scale=4, node_count=3))


def test_the_finder_sees_timers_that_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timers, "prune", lambda *_: None)
    assert any("MessageTimers" in fault for fault in age_faults("acknowledged"))


def test_the_finder_sees_work_that_is_not_paced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing.Pacer, "must_wait", lambda *_: False)
    assert any("in one turn" in fault for fault in size_faults("backlogs"))
