"""A state machine that does random things to calls, and holds a cluster to `model.py`.

python -m tests.tasks.endings.machine 7 8     # seeds 7 and 8; a failure is shrunk, which is slow
"""

import logging
import sys
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from itertools import count
from unittest.mock import patch

import greenlet
import hypothesis
import trio
from hypothesis import HealthCheck, Phase
from hypothesis import strategies as st
from hypothesis.internal.conjecture import providers
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)
from trio._core._run import _r
from trio.testing import MockClock

from tests.support.tasks.ids import counted_bytes
from tests.tasks.kills import repeatable

from .model import Task
from .scenario import EPOCH
from .world import QUEUES, World

STEP_COUNT = 25

queues = st.sampled_from(QUEUES)
tasks = st.builds(
    Task,
    queue=queues,
    work_s=st.sampled_from([0, 0, 2]),
    fails=st.sampled_from([False, False, False, True]),
    countdown_s=st.sampled_from([None, None, None, 3]),
    expires_s=st.sampled_from([None] * 7 + [2]),
    is_unique=st.sampled_from([False] * 5 + [True]),
    is_workflow=st.just(False),
)
workflows = tasks.map(lambda task: Task(task.queue, task.work_s, task.fails, is_workflow=True))


def canvases(parts):
    kinds = st.sampled_from(["chain", "chord", "group"])
    return st.tuples(kinds, st.lists(parts, min_size=2, max_size=3))


shapes = st.one_of(
    canvases(tasks),
    tasks,
    canvases(tasks | canvases(tasks)),
    workflows,
    st.tuples(st.just("chain"), st.tuples(tasks, workflows)),  # Nothing may follow a workflow.
)
picks = st.sampled_from([0, 0, 0, 1, 2, 3, 5, 8])
"""Chooses from a list, counted from its end, because the newest jobs are those that still wait."""


def pick(items, index):
    return items[-1 - index % len(items)]


def step(**strategies):
    """Make a rule that first sends a job. An example uses only some rules, and each needs calls."""

    def decorate(action):
        def send_and_act(self, shape, pause_s, **arguments):
            self.run(self.world.send, shape)
            self.run(trio.sleep, pause_s)
            action(self, **arguments)

        send_and_act.__name__ = action.__name__
        pauses = st.sampled_from([0, 0, 0, 0.1, 0.1, 1])
        return rule(shape=shapes, pause_s=pauses, **strategies)(send_and_act)

    return decorate


class PausedLoop:
    """Runs trio only during `run`, because Hypothesis calls the rules as plain functions."""

    def __init__(self, context, clock):
        async def serve():
            async with context:
                while action := greenlet.getcurrent().parent.switch():
                    await action()

        self._loop = greenlet.greenlet(lambda: trio.run(serve, clock=clock))
        self._loop.switch()

    def run(self, function, *args):
        self._loop.switch(partial(function, *args))

    def close(self):
        self._loop.switch(None)


class Calls(RuleBasedStateMachine):
    """No rule has a precondition, so that a seed draws the same steps after a change of Leveret."""

    def __init__(self):
        super().__init__()
        self.stack = ExitStack()
        self.world = None

    @initialize(seed=st.integers(0, 999), result_expires_s=st.sampled_from([86_400, 12]))
    def start(self, seed, result_expires_s):
        hypothesis.assume(
            seed
        )  # The first example has only the simplest values, and finds nothing.
        self.world = World(result_expires_s)
        clock = MockClock(autojump_threshold=0)

        def now():
            return EPOCH + timedelta(seconds=clock.current_time())

        logger = logging.getLogger("leveret")
        for context in (
            repeatable(),
            patch.multiple(logger, handlers=[self.world.bugs], propagate=False),
            patch("leveret.task_protocol.clock.now", now),
            patch("leveret.task_protocol.ids._counter", count()),
            patch("leveret.task_protocol.ids._unpredictable_bytes", counted_bytes),
        ):
            self.stack.enter_context(context)
        _r.seed(seed)
        loop = PausedLoop(self.world.open(seed), clock)
        self.stack.callback(loop.close)
        self.run = loop.run

    @step(queue=queues)
    def publish_ordinary_message(self, queue):
        self.run(self.world.publish_ordinary_message, queue)

    @step(seconds=st.sampled_from([1, 3, 13]))
    def wait(self, seconds):
        self.run(trio.sleep, seconds)

    @step(job=picks)
    def look(self, job):
        self.run(self.world.look, pick(self.world.jobs, job))

    @step(job=picks, way=st.sampled_from(["its handle", "another app", "the HTTP API"]))
    def revoke(self, job, way):
        self.run(self.world.revoke, pick(self.world.jobs, job), way)

    @step(job=picks, call=picks, way=st.sampled_from(["another app", "the HTTP API"]))
    def revoke_part(self, job, call, way):
        job = pick(self.world.jobs, job)
        self.run(self.world.revoke_part, job, pick(job.calls, call), way)

    @step(
        queue=queues,
        way=st.sampled_from(
            ["purge_queue", "delete_queue", "DELETE contents", "POST purge", "POST deletion"]
        ),
    )
    def remove(self, queue, way):
        self.run(self.world.remove, queue, way)

    @step(queue=queues, policy=st.sampled_from([{"max-length": 1}, {"message-ttl": 1000}]))
    def set_or_lift_limit(self, queue, policy):
        if queue in self.world.limited_queues:
            self.run(self.world.lift_limit, queue)
        else:
            self.run(self.world.limit, queue, policy)

    @step(call=picks)
    def rerun(self, call):
        if failed := self.world.failed_calls:
            self.run(self.world.rerun, pick(failed, call))

    @step(queue=queues, way=st.sampled_from(["kill", "stop"]))
    def start_or_end_worker(self, queue, way):
        if queue in self.world.workers:
            self.run(self.world.end_worker, queue, way)
        else:
            self.run(self.world.start_worker, queue)

    @step(node=st.integers(1, 3), way=st.sampled_from(["kill", "stop"]), turns=st.integers(0, 200))
    def restart_node(self, node, way, turns):
        if not self.world.failing_node:
            self.run(self.world.restart_node, node, way, turns)

    @invariant()
    def the_model_holds(self):
        self.check_model()

    def check_model(self):
        assert not self.world.bugs.texts
        assert not self.world.model.problems, self.world.model.describe_problems()

    def teardown(self):
        with self.stack:
            if self.world and not sys.exception():
                self.run(self.world.come_to_rest)
                self.check_model()


class CallsWithOutages(Calls):
    """A class of its own, because another rule changes the steps of every seed."""

    @rule(rest=tasks, way=st.sampled_from(["purge_queue", "delete_queue", "DELETE contents"]))
    def outlast_grace_period(self, rest, way):
        if "celery" not in self.world.workers:
            self.run(self.world.start_worker, "celery")
        self.run(self.world.send, ("chain", [Task(work_s=2), rest]))
        self.run(trio.sleep, 1)
        self.run(self.world.remove_during_outage, "celery", way)


def check(seeds, *, example_count=1, shrinks=False, make_machine=Calls):
    """Raise if an example of one of the seeds breaks a rule."""
    settings = hypothesis.settings(
        max_examples=example_count,
        stateful_step_count=STEP_COUNT,
        phases=[Phase.generate, *[Phase.shrink] * shrinks],
        database=None,
        deadline=None,
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    # Hypothesis would also draw the numbers that it finds in Leveret's source.
    with patch.object(providers, "_get_local_constants", lambda: providers._local_constants):
        for seed in seeds:
            seeded = hypothesis.seed(seed)(partial(make_machine))
            run_state_machine_as_test(seeded, settings=settings)


def find_broken_rules(seed, machine=Calls):
    """Play a seed's first example to its end. After an error, Hypothesis would play it again."""
    broken = set()

    class Lenient(machine):
        def check_model(self):
            broken.update(self.world.model.problems)

    check([seed], make_machine=Lenient)
    return broken


if __name__ == "__main__":
    check(map(int, sys.argv[1:]), shrinks=True)
