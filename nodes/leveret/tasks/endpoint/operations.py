"""Multi-step broker operations, written once for both threads and event loops.

An operation is a generator. It yields a callable or the name of a channel method, with the
arguments, and is sent the result. If the broker refuses a step, the error is raised inside the
generator.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from outcome import Error, Outcome, Value

from leveret.client import ChannelClosed, ConsumerCancelled, PublishRefused, Unroutable
from leveret.client.loops import current_loop

if TYPE_CHECKING:
    from leveret.client import Channel, blocking

SLEEP_STEP: Final = "sleep"
"""The method name that an operation yields in order to sleep. Its only argument is `seconds`."""
CONSUME_STEP: Final = "consume"
"""Starts a consumer."""
RECEIVE_STEP: Final = "receive"
"""Waits for the next message of the consumer `deliveries`. The result is None after `timeout_s`."""
_REFUSALS: Final = (ChannelClosed, ConsumerCancelled, PublishRefused, Unroutable)
OperationStep: TypeAlias = tuple[str | Callable[..., Any], dict[str, Any]]
T = TypeVar("T")
Operation: TypeAlias = Generator[OperationStep, Any, T]
KeyOperation: TypeAlias = Operation[str | None]


def run_steps(steps: Operation[T], channel: blocking.Channel | None = None) -> T:
    """Run an operation on a blocking channel, and return its result.

    An operation that yields only callables needs no channel.

    Raises:
        ClientError: the broker is unreachable, or the operation didn't handle a refusal.
    """
    step_outcome: Outcome[Any] = Value(None)
    while True:
        try:
            method, options = step_outcome.send(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        try:
            if method == SLEEP_STEP:
                time.sleep(options["seconds"])
                step_outcome = Value(None)
            elif method == RECEIVE_STEP:
                options["deliveries"]._timeout_s = options["timeout_s"]
                step_outcome = Value(next(options["deliveries"], None))
            else:
                step_outcome = Value(_resolve_method(channel, method)(**options))
        except _REFUSALS as error:
            step_outcome = Error(error)


async def run_steps_async(steps: Operation[T], channel: Channel | None = None) -> T:
    """Run an operation on an async channel, and return its result."""
    step_outcome: Outcome[Any] = Value(None)
    loop = current_loop()
    while True:
        try:
            method, options = step_outcome.send(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        try:
            if method == SLEEP_STEP:
                await loop.sleep(options["seconds"])
                step_outcome = Value(None)
            elif method == CONSUME_STEP:
                assert channel is not None
                step_outcome = Value(await channel.consume(**options).__aenter__())
            elif method == RECEIVE_STEP:
                step_outcome = Value(None)
                with loop.cancel_scope(loop.now() + options["timeout_s"]):
                    step_outcome = Value(await anext(options["deliveries"], None))
            else:
                step_outcome = Value(await _resolve_method(channel, method)(**options))
        except _REFUSALS as error:
            step_outcome = Error(error)


def _resolve_method(channel: object, method: str | Callable[..., Any]) -> Callable[..., Any]:
    found: Callable[..., Any] = getattr(channel, method) if isinstance(method, str) else method
    return found
