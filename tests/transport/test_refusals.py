"""Refusals mean the same to every release, whatever their wording."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from leveret.transport.errors import RefusalCode
from leveret.transport.refusals import CodedRefusal, encode_refusal, parse_refusal
from tests.support.links import carried

RELEASED = {
    "probe-ended": "the two nodes can reach each other, and will use another connection",
    "removed": "node 12 was removed from the cluster",
    "outdated": "the data folder of node 12 is out of date; perhaps it was copied from a back-up. "
    "Replace it with that node's latest data folder, or with an empty one",
    "overruled": "node 12 has a different history than node 3, which serves in a majority. Keep "
    "the data folder of node 12, because it may have messages that the others lack",
}


@pytest.mark.parametrize("code", RefusalCode)
@pytest.mark.parametrize("peer_format", [9, 10])
def test_a_reworded_refusal_is_understood(code: RefusalCode, peer_format: int) -> None:
    refusal = CodedRefusal(code, SimpleNamespace(node=12, newest_format=peer_format), "new words")

    payload = carried(encode_refusal(refusal, SimpleNamespace(node=3, newest_format=10)))

    assert {9: RELEASED[code.value], 10: ("new words", code.value, 3)}[peer_format] == payload
    assert code is parse_refusal(payload).code
    assert code is not RefusalCode.OVERRULED or 3 == parse_refusal(payload).sender


@pytest.mark.parametrize("payload", [("no", "newer", 3, 0), ("no", "removed"), None, "9" * 9000])
def test_an_unknown_or_malformed_code_only_refuses(payload: object) -> None:
    assert parse_refusal(payload).code is None
