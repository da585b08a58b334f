"""The terminal while a command runs: a table below the printed lines, and the pressed keys."""

from __future__ import annotations

import contextlib
import os
import sys
import termios
import tty
from collections.abc import AsyncGenerator, Iterator
from typing import Self

import trio
from rich.console import Console, ConsoleOptions, RenderResult
from rich.live import Live
from rich.text import Text


class LiveTable:
    """Prints lines, and below them, on a terminal, what `__rich_console__` gives.

    A context manager: the table is there between enter and exit.
    """

    def __init__(self, *, has_table: bool, console: Console | None = None) -> None:
        """Take how to show; `has_table` False prints lines only, on a terminal too."""
        self._console = console or Console(highlight=False, soft_wrap=True)
        # On a dumb terminal a Live shows nothing.
        self.is_live = (
            has_table and self._console.is_terminal and not self._console.is_dumb_terminal
        )
        self._live: Live | None = None

    def __enter__(self) -> Self:
        if self.is_live:
            # The last table is wiped at the end: what counts then is the lines.
            self._live = Live(self, console=self._console, auto_refresh=False, transient=True)
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def say(self, text: str) -> None:
        """Print a block as it is."""
        self._console.print(Text(text))

    def refresh(self) -> None:
        """Draw the table anew; no-op without one."""
        if self._live is not None:
            self._live.refresh()

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Give what the table is now."""
        raise NotImplementedError


async def pressed_keys() -> AsyncGenerator[str, None]:
    """Yield the characters that are typed, at once and without an echo, or that come by a pipe.

    White space is passed over. Ends where nobody can type. To be closed by whoever iterates, so
    that the terminal is as before.
    """
    fd = sys.stdin.fileno()
    with _without_echo(fd) as is_ours:
        if not is_ours:
            return  # reading from behind would stop this process
        while True:
            try:
                await trio.lowlevel.wait_readable(fd)
            except OSError:
                return  # a plain file or /dev/null, for which there is no waiting
            chunk = os.read(fd, 4096)
            if not chunk:
                return
            for character in chunk.decode(errors="replace"):
                if not character.isspace():
                    yield character


@contextlib.contextmanager
def _without_echo(fd: int) -> Iterator[bool]:
    """Have a terminal give each key at once; False if another process is in front of us."""
    if not os.isatty(fd):
        yield True
        return
    if os.tcgetpgrp(fd) != os.getpgrp():
        yield False
        return
    before = termios.tcgetattr(fd)
    # Signals stay: Ctrl-C is one.
    tty.setcbreak(fd, termios.TCSADRAIN)
    try:
        yield True
    finally:
        termios.tcsetattr(fd, termios.TCSADRAIN, before)
