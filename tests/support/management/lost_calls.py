"""Makes calls vanish in a way that gives them no final state."""

from tests.support.http_api import Api


async def take_away(api: Api, queue: str) -> None:
    """Consume a queue's messages without running them."""
    request = {"count": 100, "ackmode": "ack_requeue_false", "encoding": "auto"}
    assert (await api.call("POST", f"/api/queues/%2F/{queue}/get", request)).fields
