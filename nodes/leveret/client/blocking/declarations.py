"""The blocking face of a channel: its queues, exchanges and bindings, as the trio face has them."""

from __future__ import annotations

import re
from collections.abc import Callable, Coroutine
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar

from leveret.client import declarations as trio_face

if TYPE_CHECKING:
    from leveret.amqp import Method
    from leveret.client.core.asked import Call
    from leveret.client.core.channel import ChannelCore

    from .traffic import Traffic


M = TypeVar("M", bound="Method")
P = ParamSpec("P")
T = TypeVar("T")


_MAIN = re.compile(r" *>>> async def main\(\) -> None:\n((?: *\.\.\. .*\n)*) *>>> trio.run.*\n")
"""The body of an example's `main` stands for itself here."""


def _blocking(
    call: Callable[Concatenate[Any, P], Coroutine[object, object, T]],
) -> Callable[Concatenate[Any, P], T]:
    """The same call without `await`. All that it awaits is `_ask` or `_done`, which block here."""

    @wraps(call)
    def blocking(channel: Asking, /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            call(channel, *args, **kwargs).send(None)
        except StopIteration as done:
            value: T = done.value
            return value
        raise AssertionError(
            f"{call.__name__}() failed because of a bug in Leveret's blocking client; please "
            "report this"
        )

    blocking.__module__ = __name__
    blocking.__doc__ = _MAIN.sub(_body, call.__doc__ or "")
    return blocking


def _body(main: re.Match[str]) -> str:
    lines = re.sub(r"\b(async|await) ", "", main[1]).replace("...     ", "... ")
    return lines.replace("...", ">>>", 1)


class Asking:
    """The part of `Channel` that asks and waits for the answer.

    Every method that does so may raise `TimedOut`; what it asked for may happen yet.
    """

    def __init__(self, connection: Traffic, core: ChannelCore) -> None:
        self._connection = connection
        self._core = core

    def _call(self, begin: Callable[[], Call]) -> object:
        connection = self._connection
        with connection._lock:
            call = begin()
            connection._flush()
        try:
            return connection._wait(call)
        except BaseException:
            with connection._lock:
                self._core.give_up(call)
            raise

    # As in the trio face, for the calls that are written for both; these never suspend.

    async def _done(self, begin: Callable[[], Call]) -> object:
        return self._call(begin)

    async def _ask(self, method: Method, answer: type[M]) -> M:
        value = self._call(partial(self._core.ask, method, answer))
        assert isinstance(value, answer)
        return value

    set_prefetch = _blocking(trio_face.Asking.set_prefetch)
    commit = _blocking(trio_face.Asking.commit)
    rollback = _blocking(trio_face.Asking.rollback)


class Declarations(Asking):
    """The part of `Channel` that declares; a robust connection declares all of it again."""

    declare_queue = _blocking(trio_face.Declarations.declare_queue)
    declare_exchange = _blocking(trio_face.Declarations.declare_exchange)
    bind_queue = _blocking(trio_face.Declarations.bind_queue)
    unbind_queue = _blocking(trio_face.Declarations.unbind_queue)
    bind_exchange = _blocking(trio_face.Declarations.bind_exchange)
    unbind_exchange = _blocking(trio_face.Declarations.unbind_exchange)
    delete_queue = _blocking(trio_face.Declarations.delete_queue)
    delete_exchange = _blocking(trio_face.Declarations.delete_exchange)
    purge_queue = _blocking(trio_face.Declarations.purge_queue)
    declare_super_stream = _blocking(trio_face.Declarations.declare_super_stream)
    delete_super_stream = _blocking(trio_face.Declarations.delete_super_stream)
