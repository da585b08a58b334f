"""Manages a node's processors, and imports their code only when the first one is defined."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

import trio

from leveret.catalog.commands import Restored
from leveret.catalog.model import Parameter

from . import PARAMETER_COMPONENT

if TYPE_CHECKING:
    from collections.abc import Mapping

    from leveret.catalog.commands import Event

    from .context import NodeServices
    from .runner import ProcessorRunner, RunningProcessor

POLL_INTERVAL_S: Final = 0.5
"""How often to check which source queues this node leads."""


class ProcessorManager:
    """Runs the processors whose source queues this node leads."""

    def __init__(self, services: NodeServices) -> None:
        self._services = services
        self._catalog = services.directory.catalog
        self._reconcile_needed = trio.Event()
        self._runner: ProcessorRunner | None = None
        self._catalog.on_change(self._on_catalog_change)

    @property
    def running(self) -> Mapping[tuple[str, str], RunningProcessor]:
        """The processors that run on this node, by virtual host and name."""
        return {} if self._runner is None else self._runner.running

    async def run(self) -> None:
        """Run processors until cancelled."""
        while not any(
            one.component == PARAMETER_COMPONENT for one in self._catalog.model.parameters()
        ):
            self._reconcile_needed = trio.Event()
            await self._reconcile_needed.wait()
        from .runner import ProcessorRunner  # noqa: PLC0415 - imported lazily

        async with trio.open_nursery() as nursery:
            runner = self._runner = ProcessorRunner(
                self._services, nursery, self._request_reconcile
            )
            while True:
                self._reconcile_needed = trio.Event()
                has_any = runner.reconcile()
                with trio.move_on_after(POLL_INTERVAL_S if has_any else math.inf):
                    await self._reconcile_needed.wait()

    def _request_reconcile(self) -> None:
        self._reconcile_needed.set()

    def _on_catalog_change(self, event: Event) -> None:
        if isinstance(event, Restored) or isinstance(event.entity, Parameter):
            if self._runner is not None:
                self._runner.are_unused_queues_deleted = False
            self._reconcile_needed.set()
