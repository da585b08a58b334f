"""Beside a release without leases, a node guesses when it was skipped."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from leveret.broker.legacy.lapses import guess_lapses
from leveret.transport import NodeId


@pytest.mark.parametrize(("agreed", "of_peer", "lapses"), [(7, 7, 3), (7, 8, 0), (8, 7, 0)])
def test_only_an_old_peer_makes_lag_silence_and_a_lost_link_count_as_lapses(
    agreed: int, of_peer: int, lapses: int
) -> None:
    catalog = Mock(model=Mock(format=agreed))
    links = Mock(up_nodes={2}, known_nodes={2}, newest_format={1: 8, 2: of_peer}.get)
    guess_lapses(catalog, links, NodeId(1))
    [tick] = links.on_tick.call_args.args
    [lose_link] = links.on_down.call_args.args

    for is_behind, answering in (False, {2}), (True, {2}), (False, set()):
        catalog.is_behind = is_behind
        links.verdicts.nodes_in.return_value = answering
        tick()
    lose_link(2)

    assert lapses == links.routing_leases.lapses.add.call_count
