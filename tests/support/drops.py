"""Turns on the check for dropped messages. A folder's conftest.py imports the fixture."""

import pytest


@pytest.fixture(autouse=True)
def no_unexpected_drops(request):
    """Fail unless the test declares each drop, as in `@pytest.mark.drops("expired", "orders")`."""
    test = request.node
    marks = {mark.name for mark in test.iter_markers()}
    if marks & {"slow", "soak"}:  # They don't declare their drops yet.
        return
    check = request.getfixturevalue("leveret_drops")
    for mark in test.iter_markers("drops"):
        check.expect(*mark.args, **mark.kwargs)
