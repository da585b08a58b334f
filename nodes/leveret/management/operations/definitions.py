"""`export_definitions` and `import_definitions`: the metadata as JSON."""

from __future__ import annotations

import re
from email.parser import BytesHeaderParser
from email.policy import HTTP
from functools import partial
from typing import Any, Final

import msgspec

from leveret.node.definitions.contents import Definitions, DefinitionsError, Start, named
from leveret.node.definitions.exporting import exported, exported_of
from leveret.node.definitions.files import batches, decode_definitions
from leveret.node.definitions.global_parameters import home_of
from leveret.node.definitions.merging import is_there
from leveret.node.version import version

from .changes import change_all, fresh, no_vhost
from .controls import ControlError
from .http_call import VALUES_MAX, Call, bad_request, check_values, read_body
from .operation import operation
from .parts import NodeParts
from .rights import ADMINISTRATOR
from .rows import Shown

SUBJECT: Final = "Definitions and back-ups"
VALUE_BYTES_MIN: Final = 5
"""The average value in a file of definitions has a name, so it is longer than this."""
FORM_PARTS_MAX: Final = 16
PART_HEAD_BYTES_MAX: Final = 2048
_EMPTY_LINE: Final = re.compile(rb"\n\r?\n")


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
        return await exported(model, **versions)
    if model.vhost(vhost) is None:
        raise no_vhost(vhost)
    return await exported_of(model, vhost, **versions)


@export_definitions.route(
    "GET /api/definitions", "GET /api/definitions/{vhost}", "GET /api/all-configuration"
)
async def show_definitions(_: Call, reply: Shown) -> Shown:
    """Export users, queues and all other definitions, as a file that you can import."""
    return reply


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


@import_definitions.route(
    "administrator POST /api/definitions",
    "administrator POST /api/definitions/{vhost}",
    "administrator POST /api/all-configuration",
)
async def take_definitions(call: Call, vhost: str | None = None) -> None:
    """Import definitions. The import deletes nothing.

    Send the file as the body, or in a form: `curl -F file=@definitions.json`.
    """
    octets, kind = await read_body(call.request), call.request.headers.get("content-type", "")
    if kind.lower().startswith("multipart/form-data"):
        octets = await call.parts.in_thread(partial(_uploaded, kind, octets))
    await check_values(octets, max(VALUES_MAX, len(octets) // VALUE_BYTES_MIN))
    try:
        definitions, _ = await call.parts.in_thread(
            partial(decode_definitions, octets, "the body", vhost=vhost)
        )
    except DefinitionsError as error:
        raise bad_request(str(error)) from None
    refused: list[str] = []
    batch: Any  # the table of requests makes definitions of it
    for batch in batches(definitions):
        done = await call.ask(import_definitions, definitions=batch)
        refused += done.refused
    if refused:
        raise bad_request("; ".join(named(refused)))


def _uploaded(kind: str, octets: bytes) -> bytes:
    """Return the file in what a form sends, as `curl -F file=@definitions.json` does.

    Raises:
        CallError: there is none.
    """
    # Only headers go to `email`, which takes minutes for a form of many parts or lines.
    parse = BytesHeaderParser(policy=HTTP).parsebytes
    boundary = parse(f"content-type: {kind[:PART_HEAD_BYTES_MAX]}".encode()).get_boundary("")
    delimiter = b"\n--" + boundary.encode(errors="replace")
    for raw in (b"\n" + octets).split(delimiter, FORM_PARTS_MAX + 1)[1 : FORM_PARTS_MAX + 1]:
        gap = _EMPTY_LINE.search(raw, 0, PART_HEAD_BYTES_MAX)
        if gap is None:
            continue
        part = parse(raw[: gap.end()].lstrip())
        if part.get_filename() or part.get_param("name", header="content-disposition") == "file":
            part.set_payload(raw[gap.end() :].removesuffix(b"\r"))
            content = part.get_payload(decode=True)
            assert isinstance(content, bytes), "a payload of bytes is decoded to bytes"
            return content
    raise bad_request("the uploaded form contains no file")
