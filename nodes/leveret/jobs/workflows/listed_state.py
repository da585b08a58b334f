"""Reads a run's state from the catalog."""

from __future__ import annotations

from leveret.catalog.model import CatalogModel, Queue
from leveret.task_protocol.histories import names, run_states


def listed_run_state(model: CatalogModel, queue: Queue) -> str:
    """Return a run's state according to the catalog, without reading its history."""
    for binding in model.bindings_to(queue.vhost, "queue", queue.name):
        state = names.split_history_queue_name(binding.source)[1].upper()
        if state in run_states.LISTED_STATES:
            return state
    return run_states.RUNNING
