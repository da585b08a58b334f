"""Applies definitions to the catalog in batches, skipping those that already exist."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio
from msgspec.structs import astuple

from leveret.amqp.errors import AmqpError
from leveret.broker.arguments import decode_arguments
from leveret.broker.foreign_arguments import check_supported
from leveret.broker.format_checks import format_problem
from leveret.catalog import CatalogTimeout
from leveret.catalog.commands import (
    AddVirtualHost,
    AnyCommand,
    Bind,
    CommandResult,
    DeclareExchange,
    DeclareQueue,
    Refusal,
    SetPolicy,
)
from leveret.catalog.model import Binding, Entity

from .json_tables import arguments_as_json

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from leveret.catalog import Catalog
    from leveret.catalog.commands import Command
    from leveret.catalog.model import CatalogModel


async def submit_all(
    catalog: Catalog, commands: Sequence[Command[Entity]], timeout_s: float, user: str = ""
) -> list[CommandResult[Entity] | Refusal]:
    """Submit commands in order, and return the reply to each.

    Raises:
        CatalogTimeout: not all commands were committed in time.
    """
    replies: list[CommandResult[Entity] | Refusal] = []
    all_replied = trio.Event()

    def on_reply(reply: CommandResult[Entity] | Refusal) -> None:
        replies.append(reply)
        if len(replies) == len(commands):
            all_replied.set()

    for command in commands:
        catalog.submit(command, on_reply, user)
    if commands:
        with trio.move_on_after(timeout_s):
            await all_replied.wait()
    if len(replies) < len(commands):
        raise CatalogTimeout(f"the cluster did not answer within {timeout_s} s")
    return replies


def already_exists(model: CatalogModel, command: AnyCommand) -> bool:
    """Return whether the virtual host, exchange, queue, binding or policy of `command` exists."""
    match command:
        case AddVirtualHost():
            return model.vhost(command.name) is not None
        case DeclareExchange():
            return model.exchange(command.vhost, command.name) is not None
        case DeclareQueue():
            return model.queue(command.vhost, command.name) is not None
        case Bind():
            return _is_bound(model, command)
        case SetPolicy():
            # Saving an unchanged policy would upgrade it, which could change its effect.
            stored = model.policy(command.vhost, command.name, is_operator=command.is_operator)
            return stored is not None and astuple(stored) == astuple(command)
    return False


def split_importable[T](
    model: CatalogModel, missing: Iterable[tuple[T, AnyCommand]]
) -> tuple[list[tuple[T, AnyCommand]], list[tuple[T, str]]]:
    """Return the commands to submit, and why each of the others is refused.

    missing: only what doesn't exist yet, so that a file which was imported once stays valid.
    """
    importable = []
    refused = []
    for label, command in missing:
        if problem := format_problem(command, model.format) or _argument_problem(command):
            refused.append((label, problem))
        else:
            importable.append((label, command))
    return importable, refused


def _argument_problem(command: AnyCommand) -> str | None:
    try:
        match command:
            case DeclareExchange():
                check_supported("exchange", command.name, decode_arguments(command.arguments), {})
            case DeclareQueue():
                check_supported("queue", command.name, decode_arguments(command.arguments), {})
            case Bind():
                check_supported("binding", command.source, decode_arguments(command.arguments), {})
    except AmqpError as error:
        return error.reply_text.partition(" - ")[2]
    return None


def without_replaced_policies[T](
    pairs: Iterable[tuple[T, AnyCommand]],
) -> list[tuple[T, AnyCommand]]:
    """Keep only the last definition of each policy, so that an earlier one can't overwrite it."""
    kept: dict[object, tuple[T, AnyCommand]] = {}
    for position, (label, one) in enumerate(pairs):
        key = (one.vhost, one.is_operator, one.name) if isinstance(one, SetPolicy) else position
        kept[key] = label, one
    return list(kept.values())


def _is_bound(model: CatalogModel, command: Bind) -> bool:
    """Return whether the binding exists.

    Arguments are compared as JSON values, because a definitions file doesn't keep AMQP field types.
    """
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
    arguments = arguments_as_json(command.arguments)
    # A binding without arguments would have matched above.
    return bool(arguments) and any(
        (other.source, other.routing_key) == (command.source, command.routing_key)
        and arguments_as_json(other.arguments) == arguments
        for other in model.bindings_to(command.vhost, command.kind, command.destination)
    )
