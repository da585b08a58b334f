"""A future that stays usable if a signal handler raises in a thread that uses it."""

from __future__ import annotations

import threading
from concurrent.futures import Future
from operator import attrgetter
from typing import Any, TypeVar

T = TypeVar("T")


class _Condition(threading.Condition):
    # `with` calls the lock's methods directly. The inherited ones are Python code, in which an
    # exception would leave the lock held, and the connection's thread would wait for it forever.
    __enter__: Any = property(attrgetter("_lock.__enter__"))
    __exit__: Any = property(attrgetter("_lock.__exit__"))

    def wait(self, timeout: float | None = None) -> bool:
        try:
            return super().wait(timeout)
        except BaseException:
            if not self._is_owned():  # type: ignore[attr-defined]
                self.acquire()  # the caller's `with` releases it
            raise


class InterruptibleFuture(Future[T]):
    """A future whose lock is released at whatever point an exception interrupts its user."""

    def __init__(self) -> None:
        super().__init__()
        self._condition.__class__ = _Condition
