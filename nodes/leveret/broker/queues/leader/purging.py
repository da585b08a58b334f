"""How the leader of a queue purges it: a part at a time."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from .chores import Chores
    from .dispatch import Dispatcher


def purge(
    dispatcher: Dispatcher,
    chores: Chores,
    *,
    drop: Callable[[Sequence[int]], None],
    after_log: Callable[[Callable[[object], None]], None],
    answer: Callable[[int], None],
) -> None:
    """Remove the messages that are ready now, and `answer` with their number when that is stored.

    after_log: calls its argument when the log has applied all earlier commands.
    """
    counts: list[int] = []

    def end(sequences: Sequence[int]) -> None:
        ready = dispatcher.ready_among(sequences)
        if ready:
            dispatcher.withdraw(ready)
            counts.append(len(ready))
            drop(ready)

    def ended() -> None:
        if counts:
            after_log(lambda _: answer(sum(counts)))
        else:
            answer(0)

    returned, fresh = dispatcher.ready_parts()
    chores.do(end, returned)
    chores.do(end, fresh, ended)
