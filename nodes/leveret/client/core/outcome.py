"""A minimal future: a slot for a value or an error, with one callback."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class Outcome(Generic[T]):
    """A result that is set once, by `succeed` or `fail`. Later calls are ignored.

    notify: called once with this outcome when it is done. Waiters set it to be woken.
    """

    __slots__ = ("_value", "error", "is_done", "notify")

    def __init__(self) -> None:
        self.is_done = False
        self.error: Exception | None = None
        self.notify: Callable[[Outcome[T]], None] | None = None
        self._value: T | None = None

    def succeed(self, value: T) -> None:
        """Complete the outcome with a value."""
        if not self.is_done:
            self._value = value
            self._finish()

    def fail(self, error: Exception) -> None:
        """Complete the outcome with an error."""
        if not self.is_done:
            self.error = error
            self._finish()

    def result(self) -> T:
        """Return the value of a completed outcome.

        Raises:
            Exception: the error that was passed to `fail`.
        """
        assert self.is_done
        if self.error is not None:
            raise self.error
        return self._value  # type: ignore[return-value]  # T may be None itself

    def _finish(self) -> None:
        self.is_done = True
        notify = self.notify
        if notify is not None:
            self.notify = None
            notify(self)
