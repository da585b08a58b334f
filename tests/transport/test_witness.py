"""Which sightings prove that a data folder is an older copy."""

import pytest

from leveret.transport import witness

STARTS = [
    witness.Start(10, 20, nonce=1, position=100),
    witness.Start(25, 30, nonce=2, position=200),
]


@pytest.mark.parametrize(
    ("boot", "nonce", "position", "is_copy"),
    [
        pytest.param(20, 1, 200, False, id="restart"),
        pytest.param(20, 1, 201, True, id="copied during that boot"),
        pytest.param(20, 9, 150, True, id="same boot number by chance"),
        pytest.param(5, 9, 90, False, id="forgotten start"),
        pytest.param(25, 9, 200, False, id="unrecorded start"),
        pytest.param(15, 9, 110, True, id="the copy has overtaken the original"),
        pytest.param(30, 2, 300, False, id="reconnect"),
        pytest.param(30, 2, 301, True, id="snapshot of a running machine"),
        pytest.param(31, 9, 210, True, id="later boot"),
    ],
)
def test_only_a_state_that_the_folder_never_had_counts(
    boot: int, nonce: int, position: int, *, is_copy: bool
) -> None:
    known = witness.Testimony(1, 7, sighting=witness.Sighting(7, boot, nonce, position))

    assert witness.Witness(7, STARTS, lambda: 300, {}).is_outdated(known) == is_copy
