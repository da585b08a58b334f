"""What is asked of the broker step by step, written once for threads and for trio.

A generator yields methods with their arguments, those of the channel by name, and is sent the
answers. A refusal, after which the channel goes on, is raised in it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

import trio
from outcome import Error, Outcome, Value

from leveret.client import ChannelClosed

if TYPE_CHECKING:
    from leveret.client import Channel, blocking

SLEEP: Final = "sleep"
"""The step that asks nothing, for so many `seconds`."""
Step: TypeAlias = tuple[str | Callable[..., Any], dict[str, Any]]
T = TypeVar("T")
StepsTo: TypeAlias = Generator[Step, Any, T]
Steps: TypeAlias = StepsTo[str | None]


def follow(steps: StepsTo[T], channel: blocking.Channel) -> T:
    """Go through steps in a thread; return what comes of them.

    Raises:
        ClientError: there is no broker, or the steps do not know what to do about a refusal.
    """
    answer: Outcome[Any] = Value(None)
    while True:
        try:
            verb, options = answer.send(steps)
        except StopIteration as end:
            found: T = end.value
            return found
        try:
            if verb == SLEEP:
                time.sleep(options["seconds"])
                answer = Value(None)
            else:
                answer = Value(_method(channel, verb)(**options))
        except ChannelClosed as error:
            answer = Error(error)


async def follow_async(steps: StepsTo[T], channel: Channel) -> T:
    """Do as `follow`, in a task of trio."""
    answer: Outcome[Any] = Value(None)
    while True:
        try:
            verb, options = answer.send(steps)
        except StopIteration as end:
            found: T = end.value
            return found
        try:
            if verb == SLEEP:
                await trio.sleep(options["seconds"])
                answer = Value(None)
            else:
                answer = Value(await _method(channel, verb)(**options))
        except ChannelClosed as error:
            answer = Error(error)


def _method(channel: object, verb: str | Callable[..., Any]) -> Callable[..., Any]:
    found: Callable[..., Any] = getattr(channel, verb) if isinstance(verb, str) else verb
    return found
