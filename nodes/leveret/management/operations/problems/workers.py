"""Reports the silent workers whose calls stand still."""

from __future__ import annotations

from leveret.management.operations.context import NodeContext
from leveret.management.operations.problem_state import Problem
from leveret.node.plurals import Count


def silent_worker_problems(context: NodeContext) -> list[Problem]:
    """Return a problem for each of this node's silent workers that holds calls."""
    return [
        Problem(
            "silent_worker",
            worker.name,
            f'Worker "{worker.name}" is silent, and holds {Count(worker.held_calls, "calls"):,}.',
            "If it is frozen, kill it, so that other workers get its calls. If a long task holds "
            "the GIL, wait for its end, and run such tasks with `--pool processes`.",
            worker.vhost,
            since_ms=worker.last_heard_ms or 0,
        )
        for worker in context.services.workers.silent()
        if worker.held_calls
    ]
