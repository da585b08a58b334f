"""Tasks that run where they are called: the same values as from a worker."""

import pytest

from leveret.tasks import App, chain, chord, group
from leveret.tasks.exceptions import ChordError

app = App("farm", backend="rpc://", set_as_current=False, task_always_eager=True)


@app.task
def add(left, right):
    return left + right


@app.task
def mul(left, right):
    return left * right


@app.task
def tsum(numbers):
    return sum(numbers)


@app.task
def fail(*_):
    raise LookupError("no hare")


@pytest.mark.parametrize(
    ("expected", "task", "args"),
    [
        (64, chain(add.s(4) | mul.s(8)), (4,)),
        (64, add.s(4, 4) | mul.s(8), ()),
        ([10, 11], group(add.s(0), add.s(1)), (10,)),
        (6, chord([add.s(1, 1), add.s(2, 2)], tsum.s()), ()),
        (7, add.s(1, 1) | group(add.s(1), add.s(2)) | tsum.s(), ()),
        ([[2, 4], [6]], add.chunks([(1, 1), (2, 2), (3, 3)], 2), ()),
        ([3, 7], tsum.map([range(3), [3, 4]]), ()),
        (0, chord([], tsum.s()), ()),
    ],
)
def test_several_tasks_give_what_workers_would(expected, task, args):
    assert expected == task.delay(*args).get()


def test_a_step_behind_a_failure_does_not_run():
    result = chain(fail.s(), add.s(1))()

    assert result.failed()
    with pytest.raises(LookupError, match="no hare"):
        result.get()


def test_a_chord_of_which_a_part_fails_raises_what_that_did():
    result = chord([add.s(1, 1), fail.s()], tsum.s())()

    with pytest.raises(LookupError, match="no hare"):
        result.get()
    assert isinstance(result.result, ChordError)


def test_an_empty_chain_gives_nothing():
    assert chain()() is None


@pytest.mark.parametrize("is_async", [False, True])
def test_keyboard_interrupt_propagates_from_an_eager_task(app, is_async):
    def stopped():
        raise KeyboardInterrupt

    async def stopped_later():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        app.task(stopped_later if is_async else stopped).apply()
