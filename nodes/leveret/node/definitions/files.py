"""Reads files of definitions, as programs export and people save them.

What RabbitMQ's reader takes is taken here too, such as a comma behind the last item.  A file of
one virtual host does not say of each thing where it is: it is put there.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final, cast

import msgspec

from leveret.node.configuration.text_files import text_of

from .contents import OF_ONE_VHOST, Definition, Definitions, DefinitionsError
from .policies import VHOST_LIMITS

Parts = dict[str, msgspec.Raw]

BATCH_MAX: Final = 500
"""Definitions a request: as many changes are replicated well in its time."""
USERS_MAX: Final = 50
"""Users a request: as many passwords are hashed in it."""
BATCH_BYTES_MAX: Final = 32 * 1024
"""Of definitions a request: half of what a node takes."""

ABOUT_THE_FILE: Final = frozenset(
    {
        "rabbit_version",
        "rabbitmq_version",
        "lavinmq_version",
        "rabbitmq_definition_format",
        "product_name",
        "product_version",
        "original_cluster_name",
        "original_vhost_name",
        "explanation",
    }
)
"""Parts that say nothing about what is to be there."""

ABOUT_THE_VHOST: Final = frozenset({"metadata", "description", "tags", "limits"})
"""Parts in which RabbitMQ 4 tells what the virtual host is like of which the file is."""

_STRING_OR_COMMA: Final = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"|,(?=\s*[\]}])', re.DOTALL)
_PLACE: Final = re.compile(r"\(byte (\d+)\)")


def read_definitions(path: Path) -> tuple[Definitions, list[str]]:
    """Return what a file of definitions says that can be made, and in words what it leaves out.

    Raises:
        DefinitionsError: it cannot be read, or is not in the format.
    """
    try:
        octets = path.read_bytes()
    except OSError as error:
        raise DefinitionsError(f"the file {path} cannot be read: {error.strerror}") from error
    return decode_definitions(octets, str(path))


def decode_definitions(
    octets: bytes, name: str, *, vhost: str | None = None
) -> tuple[Definitions, list[str]]:
    """Return what the text of a file called `name` says, likewise.

    vhost: where to put what a file of one virtual host holds; None: where it was.

    Raises:
        DefinitionsError: it is not in the format, or `vhost` is given for one of a whole cluster.
    """
    try:
        text, parts = _read(text_of(octets))
        about: list[str] = []
        if vhost is None and "original_vhost_name" not in parts:
            definitions = msgspec.json.decode(text, type=Definitions)
        else:
            whole = msgspec.json.decode(text, type=dict[str, Any])
            definitions = msgspec.convert(_placed(whole, vhost, name), Definitions)
            about = [] if vhost is None else _description(whole)
    except (msgspec.MsgspecError, ValueError, RecursionError, TypeError) as error:
        remedy = ""
        if "missing required field `vhost`" in str(error):
            remedy = "; to import definitions of a single virtual host, use --vhost"
        raise DefinitionsError(f"{name} is not a valid definitions file: {error}{remedy}") from None
    kept, left_out = definitions.supported()
    known = ABOUT_THE_FILE | ABOUT_THE_VHOST | set(Definitions.__struct_fields__)
    for part in sorted(parts.keys() - known):
        content = msgspec.json.decode(parts[part])
        if content:
            count = f" ({len(content)})" if isinstance(content, list | dict) else ""
            left_out.append(f"{part}{count}")
    return kept, [*about, *left_out]


def _read(text: str) -> tuple[str, Parts]:
    """Return the text without commas that JSON does not have, and its parts.

    Raises:
        ValueError: it is not JSON, or not an object.
    """
    try:
        return text, msgspec.json.decode(text, type=Parts)
    except msgspec.ValidationError:
        raise
    except msgspec.DecodeError as error:
        tidied = _STRING_OR_COMMA.sub(lambda found: " " if found[0] == "," else found[0], text)
        try:
            return tidied, msgspec.json.decode(tidied, type=Parts)
        except msgspec.DecodeError:
            raise ValueError(_with_line(str(error), text)) from None


def _with_line(reason: str, text: str) -> str:
    """Return what the decoder says with the line in place of the octet."""
    found = _PLACE.search(reason)
    if found is None:
        return reason
    line = text.encode()[: int(found[1])].count(b"\n") + 1
    return f"{reason[: found.start()]}(line {line})"


def _placed(parts: Mapping[str, Any], vhost: str | None, name: str) -> dict[str, object]:
    """Return a file of one virtual host as one that says of each thing where it is.

    Raises:
        DefinitionsError: it is one of a whole cluster.
    """
    others = sorted(parts.keys() - ABOUT_THE_FILE - ABOUT_THE_VHOST - set(OF_ONE_VHOST))
    if others:
        raise DefinitionsError(
            f"{name} is an export of a whole cluster, so import it without --vhost. It contains: "
            f"{', '.join(others)}"
        )
    place = parts["original_vhost_name"] if vhost is None else vhost
    lists = {part: parts[part] for part in OF_ONE_VHOST if part in parts}
    for part, rows in lists.items():
        if not isinstance(rows, list) or not all(isinstance(one, dict) for one in rows):
            raise ValueError(f"`{part}` must be a list of objects")
    placed: dict[str, object] = {
        part: [{**one, "vhost": place} for one in rows] for part, rows in lists.items()
    }
    limits = parts.get("limits") or {}
    if vhost is None:
        about = {"name": place, "metadata": parts.get("metadata") or {}, "limits": limits}
        return {**placed, "vhosts": [about]}
    if limits:
        told = {"component": VHOST_LIMITS, "name": "limits", "vhost": place, "value": limits}
        placed["parameters"] = [*cast("list[object]", placed.get("parameters", [])), told]
    return placed


def _description(parts: Mapping[str, Any]) -> list[str]:
    """Return what a file tells of its virtual host that another one does not get, in words."""
    told = {
        **(parts.get("metadata") or {}),
        **{key: parts.get(key) for key in ("description", "tags")},
    }
    return [
        f"{key} of the virtual host"
        for key in sorted(told)
        if told[key] not in (None, "", [], "undefined")
    ]


def batches(definitions: Definitions) -> Iterator[dict[str, list[Definition]]]:
    """Cut definitions into requests, in the order in which they need each other."""
    for part in Definitions.__struct_fields__:
        count_max = USERS_MAX if part == "users" else BATCH_MAX
        batch: list[Definition] = []
        size_bytes = 0
        for definition in getattr(definitions, part):
            own_bytes = len(msgspec.json.encode(definition))
            if batch and (len(batch) == count_max or size_bytes + own_bytes > BATCH_BYTES_MAX):
                yield {part: batch}
                batch, size_bytes = [], 0
            batch.append(definition)
            size_bytes += own_bytes
        if batch:
            yield {part: batch}
