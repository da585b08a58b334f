"""Global parameters: `leveret.node.definitions.global_parameters` says what they are."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from leveret.catalog.commands import ClearParameter
from leveret.node.definitions.global_parameters import (
    CLUSTER_NAME,
    COMPONENT,
    OF_THE_CLUSTER,
    global_parameters,
    home_of,
    set_command,
    value_of,
)

from .changes import Outcome, change, fresh
from .controls import ControlError
from .http_call import Call, bad_request
from .operation import operation
from .parts import NodeParts
from .rights import ADMINISTRATOR, MANAGEMENT, POLICYMAKER

SUBJECT: Final = "Nodes and cluster"


class GlobalParameterSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A global parameter."""

    name: str
    value: Any


async def keep_elsewhere(parts: NodeParts, vhost: str) -> None:
    """Move those that are kept in a virtual host to another one, since it is to be deleted."""
    model = parts.catalog.model
    home = home_of(model, but=vhost)
    for name, parameter in global_parameters(model).items():
        if home and parameter.vhost == vhost:
            await change(
                parts,
                msgspec.structs.replace(
                    set_command(model, name, None), vhost=home, value=parameter.value
                ),
            )


@operation(right=POLICYMAKER)
async def set_global_parameter(
    parts: NodeParts,
    name: str,
    value: Any,  # noqa: ANN401 - any JSON
) -> Outcome:
    """Set a global parameter."""
    if name in OF_THE_CLUSTER:
        raise ControlError(
            "refused",
            f"the cluster manages the parameter {name} itself, so you cannot change it with this "
            "command",
            remedy="to change the name of the cluster, use set_cluster_name or PUT /cluster-name",
        )
    done = await change(parts, set_command(await fresh(parts), name, value))
    return Outcome(outcome="created" if done.outcome == "created" else "changed")


@set_global_parameter.route("PUT /api/global-parameters/{name}")
async def put_global_parameter(call: Call, name: str) -> Outcome:
    """Set a global parameter. Its value can be any JSON. Request fields: `value`."""
    wanted = await call.json()
    if not isinstance(wanted, dict) or "value" not in wanted:
        raise bad_request("[{key_missing,value}]")
    return await call.ask(set_global_parameter, name=name, value=wanted["value"])


@operation(
    right=ADMINISTRATOR,
    http="PUT /api/cluster-name",
    said='the name of the cluster is now "{name}"',
)
async def set_cluster_name(parts: NodeParts, name: str) -> Outcome:
    """Set the cluster name, as shown to clients and in the management API.

    The nodes still recognize each other by the setting node.cluster_name.
    """
    await change(parts, set_command(await fresh(parts), CLUSTER_NAME, name))
    return Outcome(outcome="changed")


@operation(right=MANAGEMENT, http="GET /api/cluster-name")
async def get_cluster_name(parts: NodeParts) -> dict[str, str]:
    """Show the name of the cluster."""
    return {"name": parts.cluster_name}


@operation(right=POLICYMAKER, http="DELETE /api/global-parameters/{name}")
async def clear_global_parameter(parts: NodeParts, name: str) -> Outcome:
    """Delete a global parameter."""
    known = global_parameters(await fresh(parts)).get(name)
    if known is None:
        raise ControlError("not_found", f'global parameter "{name}" does not exist')
    await change(parts, ClearParameter(known.vhost, COMPONENT, known.name))
    return Outcome(outcome="deleted")


@operation(
    right=POLICYMAKER, http=("GET /api/global-parameters", "GET /api/global-parameters/{name}")
)
async def list_global_parameters(parts: NodeParts) -> list[GlobalParameterSeen]:
    """List global parameters, including the name of the cluster."""
    found = global_parameters(await fresh(parts))
    own = {CLUSTER_NAME: parts.identity.cluster}
    values = own | {name: value_of(parameter) for name, parameter in found.items()}
    return [GlobalParameterSeen(name=name, value=values[name]) for name in sorted(values)]
