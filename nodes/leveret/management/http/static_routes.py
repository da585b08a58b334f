"""Routes that belong to no operation: the caller's own login, and fixed answers.

Tools for RabbitMQ ask for its version, feature flags and plug-ins. Here, these never change.
"""

from __future__ import annotations

from typing import Final

from leveret.management.operations.http_call import Call, bad_request
from leveret.management.operations.rows import Rows, Shown

from .routing import plain_route

FEATURES: Final = {
    "quorum_queue": "Support queues of type `quorum`",
    "stream_queue": "Support queues of type `stream`",
    "virtual_host_metadata": "Virtual host metadata (description, tags, etc)",
    "user_limits": "Configure connection and channel limits for a user",
    "direct_exchange_routing_v2": "v2 direct exchange routing implementation",
}
"""Of RabbitMQ's flags those for what is here, in its words."""


@plain_route("GET /api/whoami")
async def who_am_i(call: Call) -> Shown:
    """Show your name and tags."""
    return {"name": call.asker.user, "tags": sorted(call.asker.tags)}


@plain_route("anonymous GET /api/version")
async def show_version(call: Call) -> str:
    """Show the version of RabbitMQ that this API corresponds to. Needs no login."""
    return call.parts.config.amqp.server_version  # AMQP tells it without a login, too


@plain_route("GET /api/feature-flags")
async def list_features(_: Call) -> object:
    """List feature flags. All are enabled."""
    common = {"doc_url": "", "stability": "required", "provided_by": "leveret"}
    return Rows(
        [
            {"name": name, "state": "enabled", "desc": text, **common}
            for name, text in sorted(FEATURES.items())
        ]
    )


@plain_route("administrator PUT /api/feature-flags/{name}/enable")
async def enable_feature(_: Call, name: str) -> None:
    """Has no effect, because all feature flags are already enabled."""
    if name not in FEATURES:
        raise bad_request("unsupported")


@plain_route(
    "GET /api/extensions", "GET /api/deprecated-features", "GET /api/deprecated-features/used"
)
async def list_nothing(_: Call) -> object:
    """Return an empty list."""
    return Rows([])


@plain_route("monitoring GET /api/shovels", "monitoring GET /api/federation-links")
async def list_no_links(_: Call) -> object:
    """Return an empty list."""
    return Rows([])
