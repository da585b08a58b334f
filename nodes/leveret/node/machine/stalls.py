"""Reports each step that holds up the event loop, and where in the code it did so.

The loop only notes when a step begins and ends. A thread looks at the loop's stack while a step is
taking long, and sleeps while the node is idle.
"""
# ruff: noqa: TID251 - it measures the real machine, and runs only in a real node

from __future__ import annotations

import logging
import sys
import threading
import time
from typing import TYPE_CHECKING, Final

import trio

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType

log = logging.getLogger(__name__)

STALL_S: Final = 0.1
POLL_INTERVAL_S: Final = STALL_S / 3
FRAMES_MAX: Final = 6
"""Of the stack in a report."""


class _Watch(trio.abc.Instrument):
    def __init__(self, on_stall: Callable[[], None]) -> None:
        self._on_stall = on_stall
        self._thread_id = threading.get_ident()
        self._began_s = time.monotonic()
        self._is_stepping = False
        self._seen = (0.0, "")
        """When the step began whose stack the thread saw last, and that stack."""
        self._is_parked = False
        self._wake = threading.Event()
        self._is_stopped = False

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._began_s, self._is_stepping = time.monotonic(), True
        if self._is_parked:
            self._is_parked = False
            self._wake.set()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self._is_stepping = False
        took_s = time.monotonic() - self._began_s
        if took_s > STALL_S:
            self._on_stall()
            began_s, place = self._seen
            log.warning(
                "one step held up the node's event loop, so all clients had to wait. If the "
                "machine is not overloaded, please report this line",
                extra={
                    "duration_ms": round(took_s * 1000),
                    "task": task.name,
                    "place": place if began_s == self._began_s else "unknown",
                },
            )

    def sample(self) -> None:
        """Look at the loop's stack until `stop`; runs in its own thread."""
        while not self._is_stopped:
            began_s = self._began_s
            time.sleep(POLL_INTERVAL_S)
            if began_s != self._began_s:
                continue
            if self._is_stepping:
                frame = sys._current_frames().get(self._thread_id)  # noqa: SLF001 - documented
                place = _place(frame)
                if self._is_stepping:
                    self._seen = began_s, place
            else:
                self._wake.clear()
                self._is_parked = True
                if began_s == self._began_s and not self._is_stopped:
                    self._wake.wait()

    def stop(self) -> None:
        self._is_stopped = True
        self._wake.set()


def _place(frame: FrameType | None) -> str:
    """Return the innermost function, and the innermost of Leveret's that have called it."""
    names: list[str] = []
    while frame is not None and len(names) < FRAMES_MAX:
        module = str(frame.f_globals.get("__name__"))
        name = f"{module}.{frame.f_code.co_qualname}:{frame.f_lineno}"
        if (not names or module.startswith("leveret.")) and name not in names:
            names.append(name)
        frame = frame.f_back
    return " < ".join(names)


async def watch_stalls(on_stall: Callable[[], None]) -> None:
    """Log each step of more than `STALL_S`, and call `on_stall` for it, until cancelled."""
    watch = _Watch(on_stall)
    threading.Thread(target=watch.sample, name="leveret stalls", daemon=True).start()
    trio.lowlevel.add_instrument(watch)
    try:
        await trio.sleep_forever()
    finally:
        trio.lowlevel.remove_instrument(watch)
        watch.stop()
