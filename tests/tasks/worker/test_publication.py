"""What an ended call publishes."""

import pytest

from leveret.tasks import states
from leveret.tasks.exceptions import Snooze
from leveret.tasks.execution.runner import REPLACED, TaskResult
from leveret.tasks.protocol.message import Request
from leveret.tasks.worker.reporting.publication import FinalState, FollowUps, decide_publication

NEXT = {"task": "next"}
CHAIN = {"chain": [NEXT]}
EVERYTHING = {"callbacks": [NEXT], "errbacks": [NEXT], "chain": [NEXT], "chord": NEXT}
UNWANTED = {"is_value_wanted": False}
REPORTED = {"has_reported_failure": True}
DONE = {"owes_follow_ups": False}


@pytest.mark.parametrize(
    ("state", "links", "facts", "follow_ups", "final_state"),
    [
        (states.SUCCESS, {}, {}, "NONE", "VALUE"),
        (states.SUCCESS, {}, UNWANTED, "NONE", "NONE"),
        (states.SUCCESS, {}, REPORTED, "NONE", "VALUE"),
        (states.SUCCESS, {}, {"is_replied": True}, "NONE", "REPLY"),
        (states.SUCCESS, {"errbacks": [NEXT]}, {}, "NONE", "VALUE"),
        (states.SUCCESS, {"callbacks": [NEXT]}, {}, "SUCCESSORS", "VALUE"),
        (states.SUCCESS, {"chord": NEXT}, {}, "SUCCESSORS", "VALUE"),
        (states.SUCCESS, {"added_to_chord": [NEXT]}, {}, "SUCCESSORS", "VALUE"),
        (states.SUCCESS, CHAIN, {}, "SUCCESSORS", "VALUE"),
        (states.SUCCESS, CHAIN, UNWANTED, "SUCCESSORS", "NONE"),
        (states.RETRY, EVERYTHING, {}, "NEXT_ATTEMPT", "RETRY"),
        (states.RETRY, {}, UNWANTED, "NEXT_ATTEMPT", "RETRY"),
        (states.SNOOZED, EVERYTHING, {}, "NEXT_ATTEMPT", "SNOOZE"),
        (REPLACED, EVERYTHING, {}, "NEXT_ATTEMPT", "NONE"),
        (states.FAILURE, EVERYTHING, {}, "FAILURE", "ERROR"),
        (states.FAILURE, {}, UNWANTED, "FAILURE", "ERROR"),
        (states.FAILURE, {}, {"is_replied": True}, "FAILURE", "ERROR"),
        (states.FAILURE, EVERYTHING, DONE, "NONE", "ERROR"),
        (states.REVOKED, EVERYTHING, {}, "FAILURE", "ERROR"),
        (states.REVOKED, EVERYTHING, DONE, "NONE", "ERROR"),
        (states.IGNORED, EVERYTHING, {}, "NONE", "NONE"),
        (states.IGNORED, EVERYTHING, REPORTED, "NONE", "REPORTED_FAILURE"),
        (states.REJECTED, EVERYTHING, REPORTED, "NONE", "NONE"),
    ],
)
def test_what_an_ended_call_publishes(state, links, facts, follow_ups, final_state):
    is_snooze = state == states.SNOOZED
    result = TaskResult(states.RETRY, Snooze()) if is_snooze else TaskResult(state, None)
    request = Request(**links)

    plan = decide_publication(request, result, **facts)

    assert FollowUps[follow_ups] is plan.follow_ups
    assert FinalState[final_state] is plan.final_state
    assert Request(**links) == request
