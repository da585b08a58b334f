"""Random IDs that tell apart the virtual hosts of different clusters, which may have equal names.

A virtual host gets its ID when a link first needs it. The ID is the name of a runtime parameter.
If two nodes add one at the same time, the first one in the catalog counts.

The parameter's value is an epoch. A cluster that is restored, or that continues without its newest
messages, uses positions in its queues again. It gets a new epoch, so that the destinations of links
don't take new messages for repeats.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from leveret.catalog.commands import SetParameter

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.catalog.model import CatalogModel

VHOST_ID: Final = "vhost-id"
"""The `component` of these parameters. They are never exported."""


def find_vhost_id(model: CatalogModel, vhost: str) -> str | None:
    """Return the ID of a virtual host, or None if it has none yet."""
    ids = (
        one.name for one in model.parameters() if (one.vhost, one.component) == (vhost, VHOST_ID)
    )
    return next(ids, None)


def find_epoch(model: CatalogModel, vhost: str, vhost_id: str | None = None) -> str:
    """Return the epoch of a virtual host, which is empty at first. `vhost_id` saves a search."""
    stored = model.parameter(vhost, VHOST_ID, vhost_id or find_vhost_id(model, vhost) or "")
    return "" if stored is None else str(msgspec.json.decode(stored.value).get("epoch", ""))


def new_epoch_commands(
    model: CatalogModel, random_bytes: Callable[[int], bytes]
) -> list[SetParameter]:
    """Return the commands that start a new epoch in each virtual host that has an ID."""
    return [
        SetParameter(
            one.vhost, VHOST_ID, one.name, msgspec.json.encode({"epoch": random_bytes(8).hex()})
        )
        for one in model.parameters()
        if one.component == VHOST_ID
    ]


def add_vhost_id_command(vhost: str, random_bytes: Callable[[int], bytes]) -> SetParameter:
    """Return the command that gives a virtual host an ID."""
    return SetParameter(vhost, VHOST_ID, random_bytes(12).hex(), b"{}")
