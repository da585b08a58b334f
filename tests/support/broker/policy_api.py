"""Sets policies through the HTTP API, and reads their problems."""

import trio


async def put(api, path, **body):
    assert (await api.call("PUT", f"/api/{path}", body)).status < 300


async def problems(api):
    await trio.sleep(3)
    found = await api.get("/api/problems")
    return {one["subject"]: one for one in found if one["kind"].startswith("policy_")}
