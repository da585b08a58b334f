"""The simulation, with one seed; `kills.py` runs it with more."""

import pytest

from tests.tasks.workflows.kills import MISTAKES, run, run_with_mistake


@pytest.mark.parametrize("fault", ["none", "points", "all", "outages"])
def test_orders_end_and_are_charged_once_whatever_is_killed(fault):
    assert [] == run(0, fault).wrong


@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_simulation_finds_a_planted_mistake(mistake):
    assert any(run_with_mistake(mistake, seed) for seed in range(20))
