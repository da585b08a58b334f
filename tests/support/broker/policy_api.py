"""Sets policies through the HTTP API, and reads their problems."""

import trio
from msgspec.structs import astuple

from leveret.catalog import catalog, commands


async def put(api, path, **body):
    assert (await api.call("PUT", f"/api/{path}", body)).status < 300


async def problems(api):
    await trio.sleep(3)
    found = await api.get("/api/problems")
    return {one["subject"]: one for one in found if one["kind"].startswith("policy_")}


def save_policies_as(monkeypatch, kind: type[commands.SetPolicy]) -> None:
    """Store policies with a command that only old logs contain."""

    def variant(command):
        if isinstance(command, commands.SetPolicy):
            return kind(*astuple(command))
        return commands.newest_variant(command)

    monkeypatch.setattr(catalog, "newest_variant", variant)
