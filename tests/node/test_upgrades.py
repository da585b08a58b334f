"""A later format is agreed on when all who may be members know it, and not before."""

from __future__ import annotations

import pytest
import trio

from leveret.catalog import Catalog, CatalogMachine
from leveret.catalog import commands as c
from leveret.catalog.model import NodeVersion, PasswordHash
from leveret.node.members.upgrades import POLL_INTERVAL_S, FormatUpgrader
from leveret.transport import Identity, NodeId
from tests.support.catalog_groups import Group
from tests.support.links import Links as CatalogLinks
from tests.transport.support import identity


class Lab:
    """Node 1 of three; `known` is the newest format of each node that is linked."""

    def __init__(self) -> None:
        machine = CatalogMachine()
        self.catalog = Catalog(Group(machine), machine, CatalogLinks())
        self.known = {1: 2, 2: 2, 3: 2}
        self.is_leader = False
        self.members = [NodeId(node) for node in self.known]
        self.do(c.Bootstrap("lab", 1, "guest", PasswordHash("sha256", b"s", b"h")))
        for node in self.known:
            self.do(c.RegisterNode(node, f"n{node}", (), 1))

    def do(self, command: c.AnyCommand) -> None:
        self.catalog.submit(command, lambda _: None)

    def identity(self, node: NodeId) -> Identity | None:
        known = self.known.get(node)
        return known and identity(node, newest_format=known)

    async def format(self) -> int:
        """What is agreed on after a while."""
        await trio.sleep(3 * POLL_INTERVAL_S)
        return self.catalog.model.format


@pytest.fixture
def lab(nursery: trio.Nursery) -> Lab:
    made = Lab()
    upgrades = FormatUpgrader(
        identity(1, newest_format=2),
        links=made,
        catalog=made.catalog,
        is_leader=lambda: made.is_leader,
        members=lambda: made.members,
    )
    nursery.start_soon(upgrades.run)
    return made


async def test_all_know_it(lab: Lab, autojump_clock: trio.testing.MockClock) -> None:
    lab.known[3] = 5
    lab.is_leader = True

    assert 2 == await lab.format()
    assert NodeVersion(3, "leveret test", 5) == lab.catalog.model.node_version(3)


async def test_a_member_that_knows_less_or_is_down_is_waited_for(
    lab: Lab, autojump_clock: trio.testing.MockClock
) -> None:
    lab.known[3] = 1
    lab.is_leader = True
    assert 1 == await lab.format()
    del lab.known[3]
    assert 1 == await lab.format()

    lab.members.remove(NodeId(3))

    assert 2 == await lab.format()


async def test_who_does_not_lead_proposes_nothing(
    lab: Lab, autojump_clock: trio.testing.MockClock
) -> None:
    assert 1 == await lab.format()
