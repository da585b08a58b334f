"""Has the catalog hold what definitions say: many changes under way at once, none in vain."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from leveret.catalog import CatalogTimeout
from leveret.catalog.commands import (
    AddVirtualHost,
    AnyCommand,
    Bind,
    DeclareExchange,
    DeclareQueue,
    Done,
    Refusal,
)
from leveret.catalog.model import Binding, Entity

from .plain_tables import plain_arguments

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.catalog import Catalog
    from leveret.catalog.commands import Command
    from leveret.catalog.model import Model


UNKNOWN: Final = Refusal("version", "command", "")
"""The answer to a command that some member does not know."""


def is_known(model: Model, command: Command[Entity]) -> bool:
    """Say whether all members know a command."""
    return command.needs <= model.format


async def submit_all(
    catalog: Catalog, commands: Sequence[Command[Entity]], within_s: float
) -> list[Done[Entity] | Refusal]:
    """Carry out changes in their order; return the answer to each.

    Those that a member's program does not know yet are refused here: it would end at them.

    Raises:
        CatalogTimeout: no majority answered all of them in time.
    """
    replies: list[Done[Entity] | Refusal] = []
    answered = trio.Event()
    unknown = [place for place, one in enumerate(commands) if not is_known(catalog.model, one)]
    known = [one for place, one in enumerate(commands) if place not in unknown]

    def done(reply: Done[Entity] | Refusal) -> None:
        replies.append(reply)
        if len(replies) == len(known):
            answered.set()

    for command in known:
        catalog.submit(command, done)
    if known:
        with trio.move_on_after(within_s):
            await answered.wait()
    for place in unknown:
        replies.insert(place, UNKNOWN)
    if len(replies) < len(commands):
        raise CatalogTimeout(f"the cluster did not answer within {within_s} s")
    return replies


def is_there(model: Model, command: AnyCommand) -> bool:
    """Say whether there is already what a definition makes only if it is missing."""
    match command:
        case AddVirtualHost():
            return model.vhost(command.name) is not None
        case DeclareExchange():
            return model.exchange(command.vhost, command.name) is not None
        case DeclareQueue():
            return model.queue(command.vhost, command.name) is not None
        case Bind():
            return _is_bound(model, command)
    return False


def _is_bound(model: Model, command: Bind) -> bool:
    """Whether there is such a binding, whatever the wire types of its arguments: JSON has none."""
    binding = Binding(
        command.vhost,
        command.source,
        command.kind,
        command.destination,
        command.routing_key,
        command.arguments,
    )
    if model.has_binding(binding):
        return True
    arguments = plain_arguments(command.arguments)
    # Without arguments it would have been found.
    return bool(arguments) and any(
        (other.source, other.routing_key) == (command.source, command.routing_key)
        and plain_arguments(other.arguments) == arguments
        for other in model.bindings_to(command.vhost, command.kind, command.destination)
    )
