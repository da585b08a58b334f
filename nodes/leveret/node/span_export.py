"""Sends the node's spans to an OpenTelemetry collector, by OTLP over HTTP."""

from __future__ import annotations

import logging
from typing import Final

import msgspec
import trio

from leveret.broker.tracing.spans import Spans

from .configuration.sections import NodeConfig

log = logging.getLogger(__name__)

EVERY_S: Final = 1.0
WITHIN_S: Final = 10.0
BATCH_MAX: Final = 500
"""Spans in one request, which takes a few milliseconds to encode."""
PATH: Final = "/v1/traces"


async def export_spans(spans: Spans, config: NodeConfig) -> None:
    """Export until cancelled. Spans that the collector doesn't take are dropped."""
    import httpcore2 as http  # noqa: PLC0415 - most nodes never need it, and it takes long

    url = config.tracing.otlp_url.rstrip("/").removesuffix(PATH) + PATH
    is_failing = False
    async with http.AsyncConnectionPool(network_backend=http.TrioBackend()) as pool:
        while True:
            if is_failing or len(spans.ended) < BATCH_MAX:
                await trio.sleep(EVERY_S)
            if not spans.ended:
                continue
            content = msgspec.json.encode(spans.take(BATCH_MAX, config.node.name))
            problem = ""
            try:
                with trio.fail_after(WITHIN_S):
                    answer = await pool.request(
                        "POST", url, headers={"content-type": "application/json"}, content=content
                    )
                if answer.status != 200:
                    problem = f"it answers with status {answer.status}"
            except Exception as error:  # noqa: BLE001 - no collector may stop the node
                problem = str(error) or type(error).__name__
            if problem and not is_failing:
                log.warning(
                    "dropping spans, because the OpenTelemetry collector does not accept "
                    "them; check `tracing.otlp_url`",
                    extra={"reason": problem},
                )
            is_failing = bool(problem)
