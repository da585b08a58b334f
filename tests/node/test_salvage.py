"""What a repair does with the commands of a damaged log."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from leveret.broker.queues.replicated import commands
from leveret.broker.queues.replicated.incoming import PublisherRange
from leveret.broker.queues.replicated.seen_keys import MessageKey
from leveret.node.repair.salvage import _ShardReplay

UID = 7


def replay_of(command: bytes) -> _ShardReplay:
    replay = _ShardReplay(SimpleNamespace(log=None), None)
    replay.apply_command(1, command, 0, is_damaged=False)
    return replay


@pytest.mark.parametrize(
    ("command", "live"),
    [
        (commands.Settle(UID, [1, 2]), (2, 2)),
        (commands.SettleAndReport(UID, [1, 2]), (2, 2)),
        (commands.Purge(UID, [1, 2], "id"), (2, 2)),
        (commands.SetDeadline(UID, [1, 2], 5), (1, 2)),
        (commands.Retry(UID, [1, 2], 5, (1, b"", False)), (1, 2)),
        (commands.RemoveKeyed(UID, [(9, [2])]), (1, 2)),
    ],
)
def test_a_command_for_a_lost_message_spares_the_one_that_got_its_number(command, live) -> None:
    replay = replay_of(commands.enqueue(UID, [b"first"]))
    replay.record_gap()
    replay.apply_command(3, commands.enqueue(UID, [b"third"]), 0, is_damaged=False)

    replay.apply_command(4, command.encode(), 0, is_damaged=False)

    queue = replay.machine.queues[UID]
    assert [live] == list(queue.live_ranges(1, 2))
    assert not queue.attribute("deadline", 2)
    assert not queue.attribute("due", 2)


def test_a_lost_acknowledgement_makes_no_later_message_a_duplicate() -> None:
    command = commands.enqueue_unique(
        UID,
        [b"message"],
        commands.Checks([PublisherRange("", 0, 1)]),
        number=None,
        keys=[MessageKey(b"a", None, is_repeat=False)],
        keys_max=9,
        head_limit=None,
        released=((), ()),
    )
    replay = replay_of(command)
    replay.record_gap()

    replay.apply_command(3, command, 0, is_damaged=False)

    assert 2 == replay.machine.queues[UID].live_count


def test_a_damaged_message_of_an_owner_keeps_its_number() -> None:
    replay = replay_of(commands.Claim(UID, "", "worker", None).encode())
    number = replay.machine.queues[UID].owners.of_queue.number
    command = commands.enqueue_as_owner(
        UID, [b"damaged"], number, commands.Checks([PublisherRange("", 0, 1)])
    )

    replay.apply_command(2, command, 0, is_damaged=True)

    assert 2 == replay.machine.queues[UID].next_sequence
