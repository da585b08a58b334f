"""Whatever is done to a call, it ends once, and all readers agree. See `endings/machine.py`."""

from functools import partial

import pytest

from chaos.simulation.mutations import SourceEdit, source_edits_applied
from tests.tasks.endings.machine import check, find_broken_rules
from tests.tasks.kills import in_new_process

pytestmark = pytest.mark.slow

SEEDS_MAX = 12

MISTAKES = {
    "an overflow skips the trash": (
        SourceEdit(
            "leveret.broker.queue_trash:goes_to_trash",
            "return reason in",
            'return reason != "maxlen" and reason in',
        ),
        2,
        "each accepted call ends",
    ),
}
"""Each with the first seed to try, which once found it, and a rule that it breaks."""


@pytest.fixture
def no_unexpected_drops():
    """Allow any drop, because the model says what must follow from it."""


def test_calls_follow_the_model():
    in_new_process(check, [1, 2, 4])


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(100, 120))
def test_many_more_calls_follow_the_model(seed):
    in_new_process(partial(check, [seed], example_count=10))


@pytest.mark.parametrize("name", MISTAKES)
def test_a_planted_mistake_is_found(name):
    edit, first_seed, rule = MISTAKES[name]
    seeds = range(first_seed, first_seed + SEEDS_MAX)

    with source_edits_applied([edit]):
        assert any(rule in find_broken_rules(seed) for seed in seeds)
