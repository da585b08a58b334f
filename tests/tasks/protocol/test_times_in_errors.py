"""A time in an exception keeps its zone and its fold."""

from datetime import datetime, time
from zoneinfo import ZoneInfo

import pytest

from leveret.tasks.protocol.error_state import error_from_state, error_state, typed_args

BERLIN = ZoneInfo("Europe/Berlin")
REPEATED = datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN, fold=1)


@pytest.mark.parametrize("value", [REPEATED, time(9, tzinfo=BERLIN), [REPEATED]])
def test_a_time_keeps_its_zone_in_attributes_and_args(value):
    error = LookupError(value)
    error.at = value

    state = error_state(error)

    arrived = error_from_state(state)
    assert LookupError is type(arrived)
    assert repr([value] * 3) == repr([arrived.at, *arrived.args, *typed_args(state, [None])])


@pytest.mark.parametrize("known", ["Europe/Berlin", "<zones>"], ids=["zone", "release"])
def test_a_reader_that_lacks_the_zone_gets_the_offset(known):
    error = LookupError()
    error.at = REPEATED

    arrived = error_from_state(error_state(error).replace(known, "Unknown"))

    assert REPEATED.isoformat() == arrived.at.isoformat()
