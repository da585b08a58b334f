"""The cost of a canvas grows no faster than its number of tasks."""

import json
from functools import partial

import pytest

from leveret.tasks import App, chain, chord, group, signature
from tests.support.calls import calls_of

app = App("farm", backend="rpc://", set_as_current=False)


@app.task
async def same(value=None):
    return value


def pair():
    return group(same.s(), same.s())


def joined(first, make_step, count):
    whole = first
    for _ in range(count):
        whole |= make_step()
    return whole


GROWING = {
    "tasks": (same.s, same.s),
    "names": (partial(signature, "hop"), partial(signature, "hop")),
    "after a group": (pair, same.s),
    "after a task and a group": (lambda: same.s() | pair(), same.s),
    "chains": (same.s, lambda: same.s() | same.s()),
    "chords": (same.s, lambda: chord(pair(), same.s())),
}


@pytest.mark.parametrize("kind", GROWING)
def test_appending_to_a_chain_costs_the_same_however_long_it_is(kind):
    make_first, make_step = GROWING[kind]

    few, many = (calls_of(partial(joined, make_first(), make_step, size)) for size in (30, 300))

    assert many < 11 * few


@pytest.mark.parametrize("kind", GROWING)
@pytest.mark.parametrize("read", [lambda one: one.tasks, lambda one: one["kwargs"].get("header")])
def test_chains_that_grew_from_the_same_one_dont_change_each_other(kind, read):
    make_first, make_step = GROWING[kind]
    start = joined(make_first(), make_step, 4)
    left = start | make_step()
    right = start | make_step()
    before = json.dumps([start, right])

    for member in read(left) or left["kwargs"]["tasks"]:
        member.set(queue="slow")
    left.stamp(customer="hare")
    left._app = app
    left.freeze()

    assert before == json.dumps([start, right])


def test_a_chain_keeps_its_steps_when_the_one_that_it_grew_from_changes():
    start = same.s(1) | same.s(2) | same.s(3)
    last = same.s(4)
    longer = start | last

    start.tasks[0].set(queue="slow")
    start.tasks.append(same.s(9))

    assert chain(same.s(1), same.s(2), same.s(3), same.s(4)) == longer
    assert last is longer.tasks[-1]
