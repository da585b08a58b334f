"""The time of a group, over its leaders."""

from __future__ import annotations

from leveret.consensus import GroupClock


class Clock:
    def __init__(self, now_ms: int) -> None:
        self.now_ms = now_ms

    def __call__(self) -> int:
        return self.now_ms


def test_a_new_leader_goes_on_from_the_last_stamp() -> None:
    clock = Clock(1_000_000)
    stamps = GroupClock(clock, lambda: clock.now_ms / 1000)
    stamps.advance_to(1_120_000)

    clock.now_ms += 1_000

    assert stamps.now_ms() == 1_120_950


def test_it_comes_back_to_the_nodes_clock_and_never_goes_back() -> None:
    clock = Clock(0)
    stamps = GroupClock(clock, lambda: clock.now_ms / 1000)
    stamps.advance_to(1_000)
    shown = []
    for clock.now_ms in range(0, 30_000, 10):
        shown.append(stamps.now_ms())
        stamps.advance_to(shown[-1] - 5)  # its own entries, a little later

    assert shown == sorted(shown)
    assert shown[1_000] == 10_500
    assert shown[-1] == clock.now_ms


def test_a_new_leader_brings_no_time_along_that_the_log_never_had() -> None:
    clock, monotonic = Clock(9_000_000), Clock(0)
    stamps = GroupClock(clock, monotonic)
    stamps.advance_to(1_000)
    stamps.now_ms()
    clock.now_ms, monotonic.now_ms = 2_000, 1
    assert stamps.now_ms() == 9_000_950

    stamps.reset_to_log()

    assert stamps.now_ms() == 2_000
