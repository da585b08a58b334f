"""Whether a delivery runs, and how it is settled."""

import pytest

from leveret.tasks import states
from leveret.tasks.exceptions import Ignore, Reject, Retry, TaskRevokedError, TimeLimitExceeded
from leveret.tasks.execution.runner import TaskResult
from leveret.tasks.worker.attempts.decisions import (
    Action,
    DeliveryFacts,
    Settlement,
    SettlementFacts,
    decide_action,
    decide_settlement,
)

AGAIN = {"is_redelivered": True}
UNFINISHED = {**AGAIN, "has_waited": True, "has_finished": False}


@pytest.mark.parametrize(
    ("facts", "action"),
    [
        ({}, Action.RUN),
        ({"acks_late": False}, Action.RUN),
        ({"is_resent": True}, Action.LOOK_UP),
        ({"is_resent": True, "has_finished": False}, Action.RUN),
        ({"is_resent": True, "has_finished": True}, Action.SKIP),
        (AGAIN, Action.WAIT),
        ({**AGAIN, "acks_late": False}, Action.WAIT),
        ({**AGAIN, "acks_late": False, "starts_after_confirm": True}, Action.LOOK_UP),
        ({**AGAIN, "can_isolate": False}, Action.WAIT),
        ({**AGAIN, "can_isolate": False, "unfinished_runs": 1}, Action.WAIT),
        ({**AGAIN, "unfinished_runs": 1}, Action.LOOK_UP),
        ({**AGAIN, "has_waited": True}, Action.LOOK_UP),
        ({**UNFINISHED, "has_finished": True, "is_revoked": True, "delay_s": 9}, Action.SKIP),
        ({**UNFINISHED, "has_finished": True, "unfinished_runs": 4}, Action.SKIP),
        (UNFINISHED, Action.RUN),
        ({**UNFINISHED, "unfinished_runs": 1}, Action.ISOLATE),
        ({**UNFINISHED, "unfinished_runs": 3}, Action.ISOLATE),
        ({**UNFINISHED, "unfinished_runs": 4}, Action.FAIL),
        ({**UNFINISHED, "unfinished_runs": 4, "is_revoked": True}, Action.REVOKE),
        ({**UNFINISHED, "unfinished_runs": 4, "acks_late": False}, Action.RUN),
        ({**UNFINISHED, "unfinished_runs": 4, "can_isolate": False}, Action.RUN),
        ({"unfinished_runs": 4}, Action.RUN),  # a new call with an ID that was used before
        ({"is_name_isolated": True}, Action.ISOLATE),
        ({"is_name_isolated": True, "can_isolate": False}, Action.RUN),
        ({"delay_s": 0.9}, Action.RUN),
        ({"delay_s": 1}, Action.POSTPONE),
        ({"delay_s": 1, "can_postpone": False}, Action.RUN),
        ({"expected_wait_s": 5}, Action.POSTPONE),
        ({"has_room": False}, Action.RUN),
        ({"delay_s": 0.9, "has_room": False}, Action.POSTPONE),
        ({"delay_s": 9, "has_room": False, "can_postpone": False}, Action.SET_ASIDE),
        ({"delay_s": 1, "is_revoked": True}, Action.REVOKE),
        ({"is_expired": True}, Action.REVOKE),
    ],
)
def test_the_facts_of_a_delivery_decide_whether_it_runs(facts, action):
    assert action is decide_action(DeliveryFacts(**facts))


FAILED = TaskResult(states.FAILURE, KeyError())
TIMED_OUT = TaskResult(states.FAILURE, TimeLimitExceeded(1))
REQUEUED = TaskResult(states.REJECTED, Reject(requeue=True))
STRICT = {"acks_on_failure": False, "acks_on_timeout": False}


@pytest.mark.parametrize(
    ("result", "facts", "settlement"),
    [
        (TaskResult(states.SUCCESS, 1), STRICT, Settlement.ACK),
        (TaskResult(states.SUCCESS, Reject()), STRICT, Settlement.ACK),
        (TaskResult(states.RETRY, Retry()), STRICT, Settlement.ACK),
        (TaskResult(states.IGNORED, Ignore()), STRICT, Settlement.ACK),
        (TaskResult(states.REVOKED, TaskRevokedError()), STRICT, Settlement.ACK),
        (FAILED, {}, Settlement.ACK),
        (FAILED, {"acks_on_timeout": False}, Settlement.ACK),
        (FAILED, {"acks_on_failure": False}, Settlement.REJECT),
        (FAILED, {**STRICT, "is_acknowledged": True}, Settlement.ACK),
        (TIMED_OUT, {}, Settlement.ACK),
        (TIMED_OUT, {"acks_on_failure": False}, Settlement.ACK),
        (TIMED_OUT, {"acks_on_timeout": False}, Settlement.REQUEUE),
        (TIMED_OUT, {**STRICT, "is_acknowledged": True}, Settlement.ACK),
        (TaskResult(states.FAILURE, Reject()), {}, Settlement.REJECT),
        (REQUEUED, {}, Settlement.REQUEUE),
        (REQUEUED, {"is_acknowledged": True}, Settlement.ACK),
    ],
)
def test_the_result_of_a_task_decides_its_settlement(result, facts, settlement):
    assert settlement is decide_settlement(result, SettlementFacts(**facts))
