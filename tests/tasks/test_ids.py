"""One ID doesn't give away the next."""

from datetime import UTC, datetime
from itertools import pairwise
from statistics import mean
from uuid import UUID

import pytest

from leveret.task_protocol.ids import id_upper_bound, new_id, new_untagged_id


@pytest.mark.parametrize(("make", "tag_count"), [(new_id, 128), (new_untagged_id, 29_999)])
def test_the_ids_of_one_millisecond_are_distinct_and_unrelated(make, tag_count, monkeypatch):
    monkeypatch.setattr("leveret.task_protocol.clock.now", lambda: datetime(2030, 1, 1, tzinfo=UTC))
    ids = [make() for _ in range(30_000)]
    changed = mean((UUID(a).int ^ UUID(b).int).bit_count() for a, b in pairwise(ids[:2000]))

    assert len({id_[:-12] for id_ in ids}) == len(ids)
    assert changed == pytest.approx(74 / 2, abs=2)
    assert len({id_[-12:] for id_ in ids}) >= tag_count
    assert max(ids) < id_upper_bound()
