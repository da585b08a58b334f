"""Delays double up to their limit."""

from random import Random

from leveret.common.backoff import Backoff, doubled


def test_delays_double_up_to_the_limit_until_a_reset():
    delays = Backoff(1, 5)
    assert [1, 2, 4, 5, 5] == [delays.next() for _ in range(5)]
    delays.reset()
    assert 1 == delays.next()


def test_jitter_takes_at_most_half():
    delays = Backoff(8, 8, jitter=Random(1))
    drawn = {delays.next() for _ in range(100)}
    assert 100 == len(drawn)
    assert 4 <= min(drawn) <= max(drawn) <= 8


def test_many_doublings_do_not_overflow():
    assert 60 == doubled(0.5, 60, 10_000)
