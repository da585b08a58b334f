"""Counts calls, so that a test can compare costs without a clock."""

import gc
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any


def calls_of(work: Callable[[], object], *, counts_c: bool = True) -> int:
    """Return how many functions of Python, and by default of C, `work` calls."""
    count = 0
    events = {"call", "c_call"} if counts_c else {"call"}

    def note(_frame: object, event: str, _: object) -> None:
        nonlocal count
        count += event in events

    before = sys.getprofile()
    was_collecting = gc.isenabled()
    gc.disable()  # A collection would add the calls of finalizers and of Hypothesis's callback.
    sys.setprofile(note)
    try:
        work()
    finally:
        sys.setprofile(before)
        if was_collecting:
            gc.enable()
    return count


@contextmanager
def counting_lines(*paths: str) -> Iterator[Counter[str]]:
    """Count the executed lines of each function in the files whose path contains one of `paths`."""
    lines: Counter[str] = Counter()

    def note(frame: FrameType, _event: str, _: object) -> Any:
        lines[frame.f_code.co_qualname] += 1
        return note

    def enter(frame: FrameType, _event: str, _: object) -> Any:
        return note if any(map(frame.f_code.co_filename.__contains__, paths)) else None

    before = sys.gettrace()
    sys.settrace(enter)
    try:
        yield lines
    finally:
        sys.settrace(before)


def count_calls(monkeypatch, module: object, name: str) -> list[object]:
    """Return a list that gets the arguments of each call of a module's function."""
    calls = []
    original = getattr(module, name)
    monkeypatch.setattr(module, name, lambda *args: calls.append(args) or original(*args))
    return calls
