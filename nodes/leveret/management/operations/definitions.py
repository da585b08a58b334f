"""`export_definitions` and `import_definitions`: the metadata as JSON."""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from leveret.node.definitions.contents import Definitions, DefinitionsError, Start
from leveret.node.definitions.exporting import exported, exported_of
from leveret.node.definitions.global_parameters import home_of
from leveret.node.definitions.merging import is_there
from leveret.node.version import version

from .changes import change_all, fresh, no_vhost
from .controls import ControlError
from .operation import operation
from .parts import NodeParts
from .rights import ADMINISTRATOR

SUBJECT: Final = "Definitions and back-ups"


class Imported(msgspec.Struct, frozen=True, kw_only=True):
    """How many definitions made something, changed it, or found it there; and what was refused."""

    created: int
    changed: int
    exists: int
    refused: list[str]


@operation(right=ADMINISTRATOR)
async def export_definitions(parts: NodeParts, vhost: str | None = None) -> dict[str, object]:
    """Save users, queues and all other definitions to FILE.

    The file is JSON in RabbitMQ's format. It contains the hashes of all passwords, so only you
    can read it. Messages and exclusive queues are not included. If FILE is -, the definitions
    go to the standard output.

    Examples:
      leveret ctl export_definitions definitions.json
      leveret ctl export_definitions - | jq .queues
      leveret ctl export_definitions --vhost shop shop.json
    """
    model = await fresh(parts)
    versions = {"rabbitmq_version": parts.config.amqp.server_version, "version": version()}
    if vhost is None:
        return exported(model, **versions)
    if model.vhost(vhost) is None:
        raise no_vhost(vhost)
    return exported_of(model, vhost, **versions)


@operation(right=ADMINISTRATOR)
async def import_definitions(parts: NodeParts, definitions: Definitions) -> Imported:
    """Load definitions from FILE.

    FILE is an export of Leveret or RabbitMQ. The import replaces users, permissions and
    policies that the file names, and creates whatever is missing. It deletes nothing, and does
    not change existing queues. If the file is invalid, nothing changes. The command
    lists everything in the file that this version does not support. Without FILE, or if FILE
    is -, it reads the standard input.

    Examples:
      leveret ctl import_definitions definitions.json
      rabbitmqctl export_definitions - | leveret ctl import_definitions
      leveret ctl import_definitions --vhost shop2 shop.json
    """
    read = definitions
    me = parts.identity
    home = home_of(parts.catalog.model)
    start = Start(me.node, me.boot, parts.access.hash_password, home)
    try:
        commands = await parts.in_thread(partial(read.commands, start))
    except DefinitionsError as error:
        raise ControlError("refused", str(error)) from None
    model = await fresh(parts)
    pairs = [
        (definition, command)
        for definition, command in zip(read, commands, strict=True)
        if not is_there(model, command)
    ]
    replies = await change_all(parts, [command for _, command in pairs])
    outcomes = [reply.outcome for reply in replies if not isinstance(reply, ControlError)]
    return Imported(
        created=outcomes.count("created"),
        changed=outcomes.count("changed"),
        exists=outcomes.count("exists") + len(commands) - len(pairs),
        refused=[
            f"{definition.title}: {reply}"
            for (definition, _), reply in zip(pairs, replies, strict=True)
            if isinstance(reply, ControlError)
        ],
    )
