"""A node writes the same messages as an app does."""

import json
from datetime import UTC, datetime

import pytest

from leveret.task_protocol import clock, states
from leveret.task_protocol.calls import call_message
from leveret.task_protocol.names import RESULT_STREAM
from leveret.task_protocol.results import TaskMeta, revoked_message
from leveret.tasks.exceptions import TaskRevokedError
from leveret.tasks.protocol.message import Request, encode
from leveret.tasks.protocol.stored_errors import exception_to_dict
from leveret.tasks.results.cache import state_message

NOW = datetime(2026, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize("reply_to", [None, RESULT_STREAM])
def test_a_node_calls_a_task_with_the_same_message_as_an_app(reply_to):
    call = "farm.add", "7", [2**70, "é" * 2000], {"to": [None]}
    request = Request(*call, origin="me", reply_to=reply_to, ignore_result=reply_to is None)

    assert call_message(*call, origin="me", reply_to=reply_to) == encode(request, now=NOW)


def test_a_node_reports_a_revoked_task_with_the_same_message_as_an_app(monkeypatch):
    monkeypatch.setattr(clock, "now", lambda: NOW)
    meta = TaskMeta("7", states.REVOKED, exception_to_dict(TaskRevokedError("revoked")))
    expected = state_message(meta, RESULT_STREAM, "7", "json")

    properties, body = revoked_message("7")

    assert (properties, json.loads(body)) == (expected.properties, json.loads(expected.body))
