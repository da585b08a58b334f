"""A terminal that can't be used means no keys."""

import os
import sys

from leveret.cli.local.terminal import pressed_keys


async def test_a_terminal_that_is_not_the_controlling_one_has_no_keys(monkeypatch):
    master, terminal = os.openpty()  # as under `su -c` and `setsid`
    with os.fdopen(master, "wb", buffering=0) as keyboard, os.fdopen(terminal) as stdin:
        keyboard.write(b"q\n")
        monkeypatch.setattr(sys, "stdin", stdin)
        assert [] == [key async for key in pressed_keys()]


async def test_a_closed_input_has_no_keys(monkeypatch):
    monkeypatch.setattr(sys, "stdin", None)
    assert [] == [key async for key in pressed_keys()]
