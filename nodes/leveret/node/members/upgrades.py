"""Has the cluster use a later format once every member's program knows it.

The nodes say in their hellos what they know. Whoever leads the catalog looks at all who are or are
to be members; one that is down may come back with any program, so the others wait for it, or for
its removal.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Final

import trio

from leveret.catalog import Catalog
from leveret.catalog.commands import AgreeFormat
from leveret.catalog.model import Program
from leveret.transport import Identity, NodeId, Peers

log = logging.getLogger(__name__)

LOOK_S: Final = 0.5
"""How often it is looked whether all know more."""


class Upgrades:
    """See the module."""

    def __init__(
        self,
        me: Identity,
        *,
        links: Peers,
        catalog: Catalog,
        is_leader: Callable[[], bool],
        members: Callable[[], Collection[NodeId]],
    ) -> None:
        """Look after the format of the cluster of node `me`.

        is_leader: whether this node leads the catalog's group now.
        members: all who are in the cluster, or are to be.
        """
        self._me = me
        self._links = links
        self._catalog = catalog
        self._is_leader = is_leader
        self._members = members
        self._is_proposed = False

    async def run(self) -> None:
        """Propose what all know, until cancelled."""
        while True:
            if self._is_leader() and self._catalog.model.cluster and not self._is_proposed:
                self._look()
            await trio.sleep(LOOK_S)

    def _look(self) -> None:
        programs = []
        for node in sorted({self._me.node, *self._members()}):
            they = self._me if node == self._me.node else self._links.identity(node)
            if they is None:
                return
            programs.append(program_of(they))
        newest = min(program.newest_format for program in programs)
        if newest > self._catalog.model.format:
            log.info(
                "all nodes support a newer data format, so the cluster starts to use it",
                extra={"format": newest},
            )
            self._is_proposed = True
            self._catalog.submit(AgreeFormat(newest, tuple(programs)), self._agreed)

    def _agreed(self, _: object) -> None:
        self._is_proposed = False
        log.info(
            "the cluster now uses a newer data format",
            extra={"format": self._catalog.model.format},
        )


def program_of(node: Identity) -> Program:
    """Return what a node runs, by its own account."""
    return Program(int(node.node), node.software, node.newest_format)
