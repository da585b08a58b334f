"""Questions to all nodes at once: what each tells, and who did not."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

import trio

from leveret.transport import NodeId

from .admin import Question
from .controls import ControlError
from .parts import NodeParts

T = TypeVar("T")


async def ask_each(
    parts: NodeParts,
    question: Question[T],
    /,
    *,
    within_s: float,
    as_before: Callable[[NodeId], Awaitable[T]] | None = None,
    **arguments: object,
) -> tuple[dict[int, T], list[str]]:
    """Ask all nodes of the cluster; return the answers, and the names of those without one.

    as_before: asks a node of the first release, which does not know the question.
    """
    told: dict[int, T] = {}

    async def ask(node: NodeId) -> None:
        with suppress(ControlError):
            try:
                told[node] = await parts.admin.ask(node, question, within_s=within_s, **arguments)
            except ControlError as error:
                if error.kind != "malformed" or as_before is None:
                    raise
                told[node] = await as_before(node)

    async with trio.open_nursery() as nursery:
        for node in (parts.admin.node, *parts.admin.others):
            nursery.start_soon(ask, node)
    members = sorted(parts.catalog.model.nodes(), key=lambda node: node.id)
    return told, [node.name for node in members if node.id not in told]
