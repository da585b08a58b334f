"""The broker `memory://`, which tests use: it lives in their own process."""

from __future__ import annotations

import importlib
import threading
from contextlib import ExitStack
from typing import Final

_lock: Final = threading.Lock()
_running: Final = ExitStack()
"""Never closed: apps may use the broker until the process ends."""
_urls: Final[list[str]] = []


def is_memory(url: object) -> bool:
    """Whether a URL asks for the broker in memory."""
    return isinstance(url, str) and url.strip().lower().startswith("memory:")


def memory_url() -> str:
    """Return the address of this process's broker, which the first call starts."""
    with _lock:
        if not _urls:
            testing = importlib.import_module("leveret.testing.blocking")
            _urls.append(_running.enter_context(testing.broker()).url)
        return _urls[0]
