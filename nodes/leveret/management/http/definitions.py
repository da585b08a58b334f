"""Definitions from a file, and the parameters that RabbitMQ keeps for its plug-ins."""

from __future__ import annotations

import re
from email.parser import BytesHeaderParser
from email.policy import HTTP
from functools import partial
from typing import Any, Final

import msgspec

from leveret.management.http.paging import Rows, Shown, one_of
from leveret.management.http.request import (
    VALUES_MAX,
    Call,
    bad_request,
    check_values,
    not_found,
    read_body,
)
from leveret.management.http.routing import route
from leveret.management.operations.changes import Outcome
from leveret.management.operations.definitions import export_definitions, import_definitions
from leveret.management.operations.global_parameters import set_global_parameter
from leveret.management.operations.processors import (
    ProcessorSeen,
    clear_processor,
    list_processors,
    set_processor,
)
from leveret.management.operations.rights import check_tag
from leveret.node.definitions.contents import DefinitionsError, named
from leveret.node.definitions.files import batches, decode_definitions
from leveret.processors import COMPONENT

VALUE_BYTES_MIN: Final = 5
"""The average value in a file of definitions has a name, so it is longer than this."""
FORM_PARTS_MAX: Final = 16
PART_HEAD_BYTES_MAX: Final = 2048

_EMPTY_LINE: Final = re.compile(rb"\n\r?\n")


@route("GET /api/definitions", "GET /api/definitions/{vhost}", "GET /api/all-configuration")
async def show_definitions(call: Call, vhost: str | None = None) -> Shown:
    """Export users, queues and all other definitions, as a file that you can import."""
    return await call.ask(export_definitions, vhost=vhost)


@route("POST /api/definitions", "POST /api/definitions/{vhost}", "POST /api/all-configuration")
async def take_definitions(call: Call, vhost: str | None = None) -> None:
    """Import definitions. The import deletes nothing.

    Send the file as the body, or in a form: `curl -F file=@definitions.json`.
    """
    check_tag(call.asker, "administrator")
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


@route(
    "GET /api/parameters",
    "GET /api/parameters/{component}",
    "GET /api/parameters/{component}/{vhost}",
)
async def list_parameters(
    call: Call, component: str = COMPONENT, vhost: str | None = None
) -> object:
    """List the definitions of processors. For COMPONENT, write `processor`."""
    rows = await _processors(call, vhost) if component == COMPONENT else []
    return Rows(rows, _parameter)


@route("GET /api/parameters/{component}/{vhost}/{name}")
async def get_parameter(call: Call, component: str, vhost: str, name: str) -> Shown:
    """Show the definition of a [processor](../guides/processors.md)."""
    _check_component(component)
    return _parameter(one_of(await _processors(call, vhost), name))


@route("PUT /api/parameters/{component}/{vhost}/{name}")
async def put_parameter(
    call: Call, component: str, vhost: str, name: str, value: dict[str, Any]
) -> Outcome:
    """Set the definition of a processor."""
    if component != COMPONENT:
        raise bad_request(f"component {component} not found")
    definition = msgspec.json.encode(value).decode()
    return await call.ask(set_processor, vhost=vhost, name=name, definition=definition)


@route("DELETE /api/parameters/{component}/{vhost}/{name}")
async def delete_parameter(call: Call, component: str, vhost: str, name: str) -> None:
    """Delete a processor."""
    _check_component(component)
    await call.ask(clear_processor, vhost=vhost, name=name)


@route("PUT /api/global-parameters/{name}")
async def put_global_parameter(call: Call, name: str) -> Outcome:
    """Set a global parameter. Its value can be any JSON. Request fields: `value`."""
    wanted = await call.json()
    if not isinstance(wanted, dict) or "value" not in wanted:
        raise bad_request("[{key_missing,value}]")
    return await call.ask(set_global_parameter, name=name, value=wanted["value"])


async def _processors(call: Call, vhost: str | None) -> list[ProcessorSeen]:
    return (await call.ask(list_processors, vhost=vhost)).rows


def _check_component(component: str) -> None:
    if component != COMPONENT:
        raise not_found()


def _parameter(row: ProcessorSeen) -> Shown:
    value = row.definition
    return {"vhost": row.vhost, "component": COMPONENT, "name": row.name, "value": value}
