"""Lets finished calls trigger Python's garbage collector, without keeping them for long.

The collector runs when allocations exceed deallocations by a threshold. A call that is freed at
once adds nothing to that count, so the cycles that tasks leave behind would pile up, however large
they are. But a call with a cycle of its own would reach an old generation while it waits and runs,
and stay there.
"""

import gc


def keep_until_next_collection(*objects: object) -> None:
    """Keep objects alive in a new cycle, which a collection of any generation frees."""
    if gc.isenabled() and gc.get_threshold()[0]:
        cycle = list(objects)
        cycle.append(cycle)
