"""Records operators' actions in the audit trail, and lists the trail."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Annotated, Any, Final

import msgspec
import trio

from leveret.actors import paced
from leveret.broker.announcements.audit import AuditEntry, Section, section_for

from .access_rules import ADMINISTRATOR
from .catalog_access import POLL_INTERVAL_S, read_catalog
from .context import NodeContext
from .operation import CommandTarget, Option, operation
from .queues.listing import count_messages
from .rows import format_utc_time
from .table import OperationError, current_origin

SUBJECT: Final = "Nodes and cluster"
WAIT_S: Final = 1.0
"""How long to wait for other nodes, before going on with what this node knows."""

_RECORDED_PREFIXES: Final = (
    *("add_", "put_", "set_", "change_", "update_vhost", "clear_", "delete_", "purge_", "discard_"),
    *("cancel_", "close_", "move_", "pause_", "resume_", "restart_", "restore_", "retry_"),
    *("revoke_", "enable_", "disable_", "import_", "export_", "reload_", "trace_", "unbind"),
    *("start_held", "stop_app", "shutdown", "parameter set", "parameter clear", "cluster add"),
    *("cluster token", "cluster le", "cluster re", "cluster transfer", "cluster pause"),
)
_RECORDED_IF: Final[dict[str, Callable[[Mapping[str, Any]], object]]] = {
    "failed_calls": lambda given: given["action"] != "count",
    "run_batch": lambda given: given["action"] != "count",
    "search_messages": lambda given: given["delete"] or given["destination"],
    "get_messages": lambda given: "false" in f"{given['ackmode'] or given['requeue']}".lower(),
    "repair": lambda given: given["agreed"],
    "cluster survive": lambda given: given["is_agreed"],
}
"""The operations that change something only with certain arguments."""
_PUBLIC_ARGUMENTS: Final = (
    *("action", "queue", "exchange", "source", "destination", "group", "user", "tags", "component"),
    *("name", "node", "workflow", "run", "state", "task", "error", "id", "pid", "link_id"),
    *("configure", "write", "read", "pattern", "limits", "watermark", "binding", "delete"),
)
"""Only these arguments are recorded, because others may hold passwords or contents of messages."""
_is_nested: Final = ContextVar("is_nested", default=False)


async def run_audited(
    context: NodeContext, name: str, given: Mapping[str, Any], run: Callable[[], Awaitable[object]]
) -> object:
    """Run an operation, and record it if it is a user's, and destructive or administrative."""
    origin, condition = current_origin.get(), _RECORDED_IF.get(name)
    is_recorded = condition(given) if condition else name.startswith(_RECORDED_PREFIXES)
    if origin is None or not is_recorded or _is_nested.get():
        return await run()
    vhost, queue_name = given.get("vhost") or "", given.get("queue") or given.get("source") or ""
    queue, messages = context.catalog.model.queue(vhost, queue_name), None
    if name in {"delete_queue", "delete_vhost"}:
        with trio.move_on_after(WAIT_S):
            rows = await count_messages(context, vhost, [queue_name] if queue_name else None)
            messages = sum(row.messages_ready + row.messages_unacknowledged for row in rows)
    action, before = f"{name} (outcome unknown)", _is_nested.set(True)
    try:
        reply = await run()
        action, messages = name, _message_count(reply) if queue and messages is None else messages
    except OperationError as error:
        is_recorded = error.kind in {"timeout", "unavailable", "internal"}
        raise
    finally:
        _is_nested.reset(before)
        section: Section = "administration"
        if "cursor" in given:  # a slow bulk action has thousands of batches
            section = "batches"
        elif queue is not None:
            section = section_for(queue, messages)
        elif name in {"unbind", "delete_exchange", "export_definitions", "close_connection"}:
            section = "topology"
        if is_recorded:
            details = _describe(name, given)
            context.directory.audit.record(section, origin, action, vhost, details, messages)
    return reply


def _message_count(reply: object) -> int | None:
    if isinstance(reply, list):
        return len(reply)
    counts = (getattr(reply, field, None) for field in ("changed", "messages"))
    return next((one for one in counts if isinstance(one, int)), None)


def _describe(name: str, given: Mapping[str, Any]) -> str:
    keys = (*_PUBLIC_ARGUMENTS, "definition") if name == "set_policy" else _PUBLIC_ARGUMENTS
    return " ".join(f"{key}={given[key]}" for key in keys if given.get(key))


@operation(access=ADMINISTRATOR, http="GET /api/audit")
async def list_audit(
    context: NodeContext,
    text: Annotated[str, Option("Only entries that contain this text.")] = "",
    count: Annotated[int, Option("How many entries to show.", value_range=(1, None))] = 100,
) -> list[AuditEntry]:
    """List who has purged, deleted or changed what, and refused logins, newest first.

    Examples:
      leveret ctl list_audit --text queue=orders
      leveret ctl list_audit --text refused_login --json
    """
    trail, wanted, found = context.directory.audit, text.strip().lower(), []
    trail.flush()
    with trio.move_on_after(WAIT_S), suppress(OperationError):
        while trail.commands_in_flight:  # noqa: ASYNC110 - rare, and short
            await trio.sleep(POLL_INTERVAL_S)
        await read_catalog(context)
    async for encoded in paced(trail.encoded_entries()):
        one = msgspec.msgpack.decode(encoded, type=AuditEntry)
        if wanted in f"{one.user} {one.source} {one.vhost} {one.action} {one.details}".lower():
            found.append(one)
    return sorted(found, key=lambda one: (-one.at_ms, -one.number))[: max(count, 0)]


@list_audit.command()
def _print_entries(target: CommandTarget, reply: list[AuditEntry]) -> None:
    rows = [msgspec.structs.asdict(one) | {"time": format_utc_time(one.at_ms)} for one in reply]
    columns = "time", "user", "action", "vhost", "details", "messages", "source"
    target.print_table(rows, AuditEntry.__struct_fields__ if target.as_json else columns)
