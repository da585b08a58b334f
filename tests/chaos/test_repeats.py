"""The checker that allows no repeat during planned work."""

import pytest

from chaos.checkers.redeliveries import check_maintenance_redeliveries
from chaos.history import Deliver, Ended, Fault, MessageId, Settle

ID = MessageId("p", 1, 1)


def history(*, fault="rolling-restart", first="ack", ended=("a", "b")):
    return [
        Deliver(1.0, "q", "a", False, ID, 1),
        Fault(1.5, 2.0, fault, (1,)),
        Deliver(2.0, "q", "b", True, ID, 1),
        Settle(3.0, "q", "a", 1, first),
        Settle(3.0, "q", "b", 1, "ack"),
        *(Ended(4.0, "q", session) for session in ended),
    ]


def test_a_message_that_comes_again_while_it_is_held_is_a_repeat():
    [complaint] = check_maintenance_redeliveries(history())

    assert complaint.startswith("repeated: 1, such as p/1/1 from q to a")


@pytest.mark.parametrize("excuse", [{"fault": "kill"}, {"first": "requeue"}, {"ended": ("b",)}])
def test_a_failure_a_return_or_a_lost_connection_excuses_it(excuse):
    assert not list(check_maintenance_redeliveries(history(**excuse)))
