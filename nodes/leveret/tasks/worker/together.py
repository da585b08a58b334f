"""One question to the broker for all who ask at the same time.

After an outage a new leader gives many messages again at once, and a worker has the same question
about each of them.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final, Generic, TypeVar

import trio

from leveret.client import ClientError, NotFound

log = logging.getLogger("leveret.tasks.worker")

T = TypeVar("T")
TOGETHER_S: Final = 0.01
"""How long a question waits for others."""
WITHIN_S: Final = 30.0
"""How long tasks wait for an answer, such as while a queue has no leader."""
AGAIN_S: Final = 0.5
"""Before it is tried again."""


class _Question(Generic[T]):
    def __init__(self) -> None:
        self.ids: set[str] = set()
        self.answers: dict[str, T] | None = None
        self.is_asked = False
        self.is_over = trio.Event()


class Together(Generic[T]):
    """Asks about ids. ask: returns what is known of some; its ClientErrors are tried again."""

    def __init__(self, ask: Callable[[set[str]], Awaitable[dict[str, T]]]) -> None:
        self._ask = ask
        self._next = _Question[T]()

    async def about(self, id_: str) -> T | None:
        """Return what is known of an id; None if it is nothing, or if the broker does not say."""
        while True:
            question = self._next
            question.ids.add(id_)
            if question.is_asked:
                await question.is_over.wait()
            else:
                question.is_asked = True
                try:
                    await trio.sleep(TOGETHER_S)
                    self._next = _Question()
                    question.answers = await self._answers(question.ids)
                finally:
                    if self._next is question:
                        self._next = _Question()
                    question.is_over.set()
            if question.answers is not None:  # else who asked for all was cancelled
                return question.answers.get(id_)

    async def _answers(self, ids: set[str]) -> dict[str, T]:
        deadline = trio.current_time() + WITHIN_S
        while True:
            try:
                return await self._ask(ids)
            except ClientError as error:
                if isinstance(error, NotFound) or trio.current_time() > deadline:
                    log.warning(
                        "the worker could not ask the broker which tasks have already run, so "
                        "some tasks may run twice. Reason: %s",
                        error,
                    )
                    return {}
            await trio.sleep(AGAIN_S)
