"""Which tests count as slow."""

from __future__ import annotations

from tests.support.durations import Measurement, find_slow


def test_the_cases_of_a_function_count_together() -> None:
    many = [Measurement("cheap", 0.01, {}), Measurement("seeds", 0.25, {})] * 100

    assert find_slow([*many, Measurement("long", 3, {})]) == {"seeds": 25, "long": 3}


def test_a_shared_fixture_is_set_up_only_for_many_quick_tests() -> None:
    def slow_if_others_cost(cost_s: float) -> dict[str, float]:
        others = [Measurement(str(number), cost_s, {"node": 0}) for number in range(100)]
        return find_slow([Measurement("first", 5, {"node": 5}), *others])

    assert slow_if_others_cost(0) == {}
    assert slow_if_others_cost(2)["first"] == 5
