"""The cluster as a whole: its numbers now, and those of the last quarter of an hour.

Each node remembers what it did itself, and that goes with it. So who serves pages looks at all of
them now and then, and keeps what they told.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Final, cast

import trio

from leveret.management.http.paging import Shown
from leveret.management.http.request import Call, not_found
from leveret.management.http.routing import route
from leveret.management.operations.clients import list_clients
from leveret.management.operations.cluster.leadership import cluster_transfer
from leveret.management.operations.cluster.overview import PastSeen, history, overview
from leveret.management.operations.controls import Asker, ControlError, Controls
from leveret.management.operations.entities import list_exchanges, list_queues
from leveret.management.operations.numbers import is_whole_number
from leveret.management.operations.queue_pasts import Sample
from leveret.management.operations.queues.traffic import list_traffic
from leveret.management.operations.rates import PAST_EVERY_MS, PAST_MAX
from leveret.management.operations.replies import Transferred
from leveret.management.operations.rights import has_tag

from .nodes import CHURN, contexts_of, listeners_of
from .stats import AGES, DELIVERIES, MESSAGE_STATS, add_past, counted

PAST_S: Final = PAST_EVERY_MS * PAST_MAX // 1000
LATE: Final = 2
"""A time is asked for again so often: not all nodes tell of it at once."""
EXCHANGE_TYPES: Final = ("direct", "fanout", "headers", "topic")


@route("GET /api/overview")
async def show_overview(call: Call) -> Shown:
    """Show the totals of your virtual hosts.

    If you have the tag `monitoring` or `administrator`, the totals cover the whole cluster.
    """
    config = call.parts.config
    shown: Shown = {
        "management_version": config.amqp.server_version,
        "rates_mode": "basic",
        "product_name": config.amqp.server_product,
        "product_version": config.amqp.server_version,
        "rabbitmq_version": config.amqp.server_version,
        "cluster_name": call.parts.cluster_name,
        "node": call.parts.identity.name,
        "exchange_types": [
            {"name": name, "description": "", "enabled": True} for name in EXCHANGE_TYPES
        ],
        "sample_retention_policies": {name: [PAST_S] for name in ("global", "basic", "detailed")},
        "disable_stats": False,
        "enable_queue_totals": False,
        "is_op_policy_updating_enabled": True,
        "default_queue_type": "classic",
        "statistics_db_event_queue": 0,
        "cluster_tags": {},
        "node_tags": {},
    }
    if not has_tag(call.asker, "monitoring"):
        return shown | await _own_totals(call)
    seen = await call.ask(overview)
    statuses = [node.status for node in seen.nodes]
    counters = [(status.totals, status.rates) for status in statuses]
    here = next(node for node in seen.nodes if node.status.name == seen.asked)
    return shown | {
        "erlang_version": f"n/a (Python {here.python})",
        "erlang_full_version": f"n/a (Python {here.python})",
        **await _with_past(
            call,
            counted(MESSAGE_STATS, counters),
            sum(status.messages_ready for status in statuses),
            sum(status.messages_unacked for status in statuses),
        ),
        "churn_rates": counted(CHURN, counters),
        "object_totals": {
            "channels": sum(status.channels for status in statuses),
            "connections": sum(status.connections for status in statuses),
            "consumers": sum(status.consumers for status in statuses),
            "exchanges": seen.exchanges,
            "queues": seen.queues,
        },
        "listeners": [listener for node in seen.nodes for listener in listeners_of(node)],
        "contexts": [context for node in seen.nodes for context in contexts_of(node)],
    }


@route("POST /api/cluster/groups/{group}/leader")
async def move_leader(call: Call, group: str, node: str) -> Transferred:
    """Make a node the leader of a Raft group."""
    if not is_whole_number(group):
        raise not_found(f"the Raft group must be given as a number, not {group!r}")
    return await call.ask(cluster_transfer, group=int(group), node=node)


class History:
    """The cluster's past on one node; `run` must do so."""

    def __init__(self, controls: Controls) -> None:
        self._controls = controls
        self._asker = Asker("", frozenset({"monitoring"}))
        self._known: dict[int, PastSeen] = {}

    async def run(self) -> None:
        """Look until cancelled."""
        while True:
            with suppress(ControlError):  # the node stops
                told = await self._controls.do(self._asker, history.name, {"after": self._after})
                self._take(cast("list[PastSeen]", told))
            await trio.sleep(PAST_EVERY_MS / 1000)

    @property
    def _after(self) -> int:
        return max(self._known, default=LATE) - LATE

    def _take(self, told: list[PastSeen]) -> None:
        for seen in told:
            slot = seen.past.slot
            before = self._known.get(slot)
            if before is None or before.nodes <= seen.nodes:
                self._known[slot] = seen
        for slot in sorted(self._known)[:-PAST_MAX]:
            del self._known[slot]

    async def show(self, call: Call) -> Shown:
        """Return columns, the oldest time first."""
        self._take(await call.ask(history, after=self._after))
        pasts = [self._known[slot] for slot in sorted(self._known)]
        # Some nodes have not told of the last moment yet.
        if len(pasts) > 1 and pasts[-1].nodes < pasts[-2].nodes:
            pasts.pop()
        columns = list(zip(*(seen.past for seen in pasts), strict=True)) or [()] * 6
        names = ("published", "delivered", "acknowledged", "ready", "unacknowledged")
        return {
            "every_ms": PAST_EVERY_MS,
            "times_ms": [slot * PAST_EVERY_MS for slot in columns[0]],
            **dict(zip(names, columns[1:], strict=True)),
        }


@route("GET /api/history")
async def show_history(call: Call) -> Shown:
    """Show message statistics for the last 15 minutes.

    The field `times_ms` lists the timestamps. For each timestamp, there is one value in each of the
    lists `published`, `delivered`, `acknowledged`, `ready` and `unacknowledged`.
    """
    return await call.kept(History).show(call)


async def _own_totals(call: Call) -> Shown:
    """Return what there is in the virtual hosts of somebody who does not monitor."""
    queues = (await call.ask(list_queues)).rows
    traffic = await call.ask(list_traffic)
    clients = (await call.ask(list_clients)).rows
    ready = sum(queue.messages_ready or 0 for queue in queues)
    unacknowledged = sum(queue.messages_unacknowledged or 0 for queue in queues)
    growing = sum((queue.arriving or 0.0) - (queue.leaving or 0.0) for queue in queues)
    exchanges = await call.ask(list_exchanges)
    return {
        "message_stats": counted(
            DELIVERIES, [(one.counts, Sample._make(one.rates)) for one in traffic]
        ),
        "queue_totals": _queue_totals(ready, unacknowledged, growing, 0.0),
        "object_totals": {
            "channels": sum(len(client.channels) for client in clients),
            "connections": len(clients),
            "consumers": sum(len(client.consumers) for client in clients),
            "exchanges": len(exchanges),
            "queues": len(queues),
        },
    }


async def _with_past(call: Call, stats: Shown, ready: int, unacknowledged: int) -> Shown:
    """Return the cluster's numbers with how they changed, and as they were if that is asked for."""
    is_asked = not call.query.keys().isdisjoint(AGES)
    after = 0 if is_asked else call.parts.directory.now_ms() // PAST_EVERY_MS - 4
    pasts = [seen.past for seen in await call.ask(history, after=after)]
    readies = [past.ready for past in pasts]
    unacknowledgeds = [past.unacknowledged for past in pasts]
    totals = _queue_totals(ready, unacknowledged, _growth(readies), _growth(unacknowledgeds))
    if is_asked and pasts:
        end = pasts[-1].slot
        both = [sum(pair) for pair in zip(readies, unacknowledgeds, strict=True)]
        lengths = {"messages_ready": readies, "messages_unacknowledged": unacknowledgeds}
        add_past(totals, call.query, "lengths", lengths | {"messages": both}, end=end)
        counts = {
            "publish": _counts(stats["publish"], [past.published for past in pasts]),
            "deliver_get": _counts(stats["deliver_get"], [past.delivered for past in pasts]),
            "ack": _counts(stats["ack"], [past.acknowledged for past in pasts]),
        }
        add_past(stats, call.query, "msg_rates", counts, end=end)
    return {"message_stats": stats, "queue_totals": totals}


def _growth(numbers: Sequence[int]) -> float:
    """Return how much a number grew a second between the last two looks."""
    return (numbers[-1] - numbers[-2]) * 1000 / PAST_EVERY_MS if len(numbers) > 1 else 0.0


def _counts(now: int, rates: Sequence[float]) -> list[int]:
    """Return what a counter was, from what it is and how it grew."""
    grown = accumulate(rate * PAST_EVERY_MS / 1000 for rate in reversed(rates[1:]))
    return [max(round(now - one), 0) for one in (0.0, *grown)][::-1]


def _queue_totals(
    ready: int, unacknowledged: int, ready_rate: float, unacknowledged_rate: float
) -> Shown:
    return {
        "messages": ready + unacknowledged,
        "messages_details": {"rate": ready_rate + unacknowledged_rate},
        "messages_ready": ready,
        "messages_ready_details": {"rate": ready_rate},
        "messages_unacknowledged": unacknowledged,
        "messages_unacknowledged_details": {"rate": unacknowledged_rate},
    }
