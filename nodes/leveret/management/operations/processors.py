"""Processors: what takes from a queue, does one thing with each message, and publishes on.

What knows their definitions is loaded when somebody asks for it: see `leveret.processors`.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from leveret.catalog.commands import ClearParameter
from leveret.catalog.model import NO_LIMIT, Model, Parameter
from leveret.node.definitions.policies import processor_command
from leveret.processors import COMPONENT

from .changes import Outcome, change, fresh_with
from .cluster_wide import ask_each
from .controls import ControlError
from .http_call import Call, bad_request, not_found
from .operation import Terminal, VirtualHost, Where, operation
from .parts import NodeParts
from .replies import Listed
from .rights import InVirtualHosts
from .rows import Rows, Shown, one_of

SUBJECT: Final = "Policies and processors"
TELL_WITHIN_S: Final = 3.0


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """What a processor has done on the node that runs it, since it runs there."""

    vhost: str
    name: str
    node: str
    processed: int
    published: int
    failed: int
    waits_for: str | None = None
    """What keeps it from going on; None: nothing."""
    last_error: str = ""


class ProcessorSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A processor, and what it does; without a node it runs nowhere now."""

    vhost: str
    name: str
    type: str
    source: str
    state: str
    node: str | None = None
    processed: int = 0
    published: int = 0
    failed: int = 0
    last_error: str = ""
    definition: dict[str, Any]


@operation(right=InVirtualHosts("policymaker"), said='processor "{name}" was set')
async def set_processor(
    parts: NodeParts, vhost: VirtualHost, name: str, definition: str
) -> Outcome:
    """Create or replace the processor NAME.

    A processor takes messages from a queue, changes them, and publishes the results.
    DEFINITION is a JSON object; the guide to processors describes each type. An existing
    processor called NAME is replaced.

    Examples:
      leveret ctl set_processor lines '{"type":"split","src-queue":"in","dest-queue":"out"}'
      leveret ctl set_processor -p shop short '{"type":"transform","src-queue":"orders",
        "body":"{id: body.order.id, total: body.total}","dest-queue":"totals"}'
    """
    await fresh_with(parts, vhost=vhost)
    try:
        command = processor_command(vhost, name, definition)
    except ValueError as error:
        raise ControlError("refused", str(error), remedy="nothing was changed") from None
    _check_host(parts, command.value)
    done = await change(parts, command)
    assert done.outcome in ("created", "exists", "changed")
    return Outcome(outcome=done.outcome)


def _check_host(parts: NodeParts, value: bytes) -> None:
    """Accept or refuse a processor by the host that it calls, if it calls any.

    Raises:
        ControlError: this node may not call that.
    """
    from leveret.processors.allowed_hosts import HostRefused, check_name  # noqa: PLC0415
    from leveret.processors.definition import Web, split_url, stored_definition  # noqa: PLC0415

    definition = stored_definition(value)
    if isinstance(definition, Web):
        url = split_url(definition.url)
        try:
            check_name(url.host, url.port, parts.config.processors.web_hosts)
        except HostRefused as error:
            raise ControlError("refused", str(error), remedy="nothing was changed") from None


@operation(right=InVirtualHosts("policymaker"), said='processor "{name}" is deleted')
async def clear_processor(parts: NodeParts, vhost: VirtualHost, name: str) -> Outcome:
    """Delete the processor NAME.

    Messages that it has not processed yet stay in their queue. If it takes from an exchange,
    its own queue is deleted, too.

    Examples:
      leveret ctl clear_processor -p shop short
    """
    await fresh_with(parts, vhost=vhost)
    done = await change(parts, ClearParameter(vhost, COMPONENT, name))
    if done.outcome == "absent":
        raise ControlError(
            "not_found",
            f'processor "{name}" does not exist in virtual host "{vhost}"',
            remedy=f"see `leveret ctl list_processors -p {vhost}`",
        )
    return Outcome(outcome="deleted")


@operation(
    right=InVirtualHosts("policymaker"),
    http=("GET /api/processors", "GET /api/processors/{vhost}"),
)
async def list_processors(parts: NodeParts, vhost: Where = None) -> Listed[ProcessorSeen]:
    """List processors, with their statistics and the node that runs each one.

    Examples:
      leveret ctl list_processors
      leveret ctl list_processors -p shop --json
    """
    model = await fresh_with(parts, vhost=vhost)
    parameters = [
        one
        for one in model.parameters()
        if one.component == COMPONENT and vhost in {None, one.vhost}
    ]
    if not parameters:
        return Listed(rows=[], silent=[])
    told, silent = await ask_each(parts, list_processors_here, within_s=TELL_WITHIN_S)
    progress = {(one.vhost, one.name): one for rows in told.values() for one in rows}
    parameters.sort(key=lambda one: (one.vhost, one.name))
    return Listed(
        rows=[_seen(model, one, progress.get((one.vhost, one.name))) for one in parameters],
        silent=silent,
    )


@list_processors.command()
def _print_processors(target: Terminal, reply: Listed[ProcessorSeen]) -> None:
    columns = ("vhost", "name", "type", "source", "state", "node", "processed", "failed")
    more = ("published", "last_error", "definition") if target.as_json else ()
    target.show(reply.rows, columns + more)
    target.warn_of(reply.silent, "the list lacks the statistics of some message processors")


@operation(name="node list_processors")
async def list_processors_here(parts: NodeParts) -> list[Progress]:
    """Return what the processors on this node have done."""
    return [
        Progress(
            vhost=vhost,
            name=name,
            node=parts.identity.name,
            processed=running.tally.processed,
            published=running.tally.published,
            failed=running.tally.failed,
            waits_for=running.tally.waits_for,
            last_error=running.tally.last_error,
        )
        for (vhost, name), running in parts.processors.running.items()
    ]


def _seen(model: Model, parameter: Parameter, progress: Progress | None) -> ProcessorSeen:
    from leveret.processors.definition import (  # noqa: PLC0415 - see the module
        source_queue,
        stored_definition,
        unbindable,
        unfit,
    )

    plain = msgspec.json.decode(parameter.value, type=dict[str, Any])
    state = "starting"
    try:
        definition = stored_definition(parameter.value)
    except ValueError as error:
        source, state = "", f"cannot start: its definition is invalid: {error}"
    else:
        source, name = source_queue(parameter.name, definition), definition.src_exchange
        exchange = None if name is None else model.exchange(parameter.vhost, name)
        if name is not None and exchange is None:
            state = f"waits: there is no exchange {name!r}"
        elif exchange is not None and (reason := unbindable(exchange, definition)) is not None:
            state = f"waits: {reason}"
        elif (queue := model.queue(parameter.vhost, source)) is None:
            state = f"waits: there is no queue {source!r}"
            vhost = model.vhost(parameter.vhost)
            if vhost is not None and (
                NO_LIMIT != vhost.queues_max <= len(model.queues(parameter.vhost))
            ):
                state += f"; the virtual host has reached its queue limit ({vhost.queues_max})"
        elif (reason := unfit(queue)) is not None:
            state = f"waits: {reason}"
    seen = ProcessorSeen(
        vhost=parameter.vhost,
        name=parameter.name,
        type=str(plain.get("type")),
        source=source,
        state=state,
        definition=plain,
    )
    if progress is None:
        return seen
    return msgspec.structs.replace(
        seen,
        state="running" if progress.waits_for is None else f"waits: {progress.waits_for}",
        node=progress.node,
        processed=progress.processed,
        published=progress.published,
        failed=progress.failed,
        last_error=progress.last_error,
    )


@list_processors.route(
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


@list_processors.route("GET /api/parameters/{component}/{vhost}/{name}")
async def get_parameter(call: Call, component: str, vhost: str, name: str) -> Shown:
    """Show the definition of a [processor](../guides/processors.md)."""
    _check_component(component)
    return _parameter(one_of(await _processors(call, vhost), name))


@set_processor.route("PUT /api/parameters/{component}/{vhost}/{name}")
async def put_parameter(
    call: Call, component: str, vhost: str, name: str, value: dict[str, Any]
) -> Outcome:
    """Set the definition of a processor."""
    if component != COMPONENT:
        raise bad_request(f"component {component} not found")
    definition = msgspec.json.encode(value).decode()
    return await call.ask(set_processor, vhost=vhost, name=name, definition=definition)


@clear_processor.route("DELETE /api/parameters/{component}/{vhost}/{name}")
async def delete_parameter(call: Call, component: str, vhost: str, name: str) -> None:
    """Delete a processor."""
    _check_component(component)
    await call.ask(clear_processor, vhost=vhost, name=name)


async def _processors(call: Call, vhost: str | None) -> list[ProcessorSeen]:
    return (await call.ask(list_processors, vhost=vhost)).rows


def _check_component(component: str) -> None:
    if component != COMPONENT:
        raise not_found()


def _parameter(row: ProcessorSeen) -> Shown:
    value = row.definition
    return {"vhost": row.vhost, "component": COMPONENT, "name": row.name, "value": value}
