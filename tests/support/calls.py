"""Counts calls, so that a test can compare costs without a clock."""

import gc
import sys
from collections.abc import Callable


def calls_of(work: Callable[[], object]) -> int:
    """Return how many functions of Python or C `work` calls."""
    count = 0

    def note(_frame: object, event: str, _: object) -> None:
        nonlocal count
        count += event in {"call", "c_call"}

    before, was_collecting = sys.getprofile(), gc.isenabled()
    gc.disable()  # A collection would add the calls of finalizers and of Hypothesis's callback.
    sys.setprofile(note)
    try:
        work()
    finally:
        sys.setprofile(before)
        if was_collecting:
            gc.enable()
    return count
