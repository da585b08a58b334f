"""Turns on the check for dropped messages. A folder's conftest.py imports the fixture."""

import pytest
import trio

from leveret.cli.chaos.drops import read_drops


@pytest.fixture(autouse=True)
def no_unexpected_drops(request):
    """Fail unless the test declares each drop, as in `@pytest.mark.drops("expired", "orders")`."""
    if request.node.get_closest_marker(
        "soak"
    ):  # The check would keep thousands of nodes in memory.
        return
    check = request.getfixturevalue("leveret_drops")
    for mark in request.node.iter_markers("drops"):
        check.expect(*mark.args, **mark.kwargs)


def add_drops_of_process(check, node, *, is_own=lambda name: True):
    """Add what the cluster of a running process has dropped. A check sees only nodes in memory."""
    drops = trio.run(read_drops, node.data)
    check._drops.update({key: count for key, count in drops.items() if is_own(key[1])})
