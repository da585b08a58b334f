"""Publishes several messages from a thread, with one wait for all their confirms."""

from __future__ import annotations

from concurrent.futures import Future, InvalidStateError
from functools import partial
from typing import TYPE_CHECKING, Final

from leveret.client.core.bulk import publish_each

from .interruptible import InterruptibleFuture

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.client.core.bulk import EncodedPublish
    from leveret.client.core.window import PendingPublish

    from .channel import Channel

WRITE_MESSAGES_MAX: Final = 100
"""The maximum number of messages in one socket write. Larger writes would hold up other threads."""


def start_publishing(
    channel: Channel, messages: Sequence[EncodedPublish], sent: list[PendingPublish]
) -> Future[None]:
    """Publish messages, and return a future that completes when the broker has answered for all.

    Each item that is added to `sent` then has its message's error, if any. If you cancel the future
    or set its result, the remaining messages aren't sent again after a reconnect.
    """
    connection = channel._connection
    try:
        for start in range(0, len(messages), WRITE_MESSAGES_MAX):
            some = messages[start : start + WRITE_MESSAGES_MAX]
            connection._write_at_once(partial(publish_each, channel._core, some, sent))
        # The future is created after sending, to reduce latency.
        answers = _Answers(sent)
        with connection._lock:
            answers.await_next()
    except BaseException:
        _abandon(sent)
        raise
    return answers.future


class _Answers:
    """Waits for the last unanswered message. It is usually the last to be confirmed."""

    __slots__ = ("_unanswered", "future")

    def __init__(self, sent: list[PendingPublish]) -> None:
        self._unanswered = sent.copy()
        self.future: Future[None] = InterruptibleFuture()
        self.future.add_done_callback(partial(_abandon, self._unanswered))

    def await_next(self, _: object = None) -> None:
        unanswered = self._unanswered
        while unanswered and unanswered[-1].is_done:
            unanswered.pop()
        if unanswered:
            unanswered[-1].notify = self.await_next
            return
        try:
            self.future.set_result(None)
        except InvalidStateError:  # any thread may have settled it
            return


def _abandon(sent: list[PendingPublish], _: object = None) -> None:
    for pending in sent:
        pending.is_abandoned = True
        pending.notify = None
