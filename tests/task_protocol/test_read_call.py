"""Which messages are calls."""

import json

import pytest

from leveret.amqp import Properties
from leveret.task_protocol.calls import read_call

JSON = "application/json"
OLD = json.dumps({"task": "add", "id": "7", "args": [1], "taskset": "all"}).encode()


@pytest.mark.parametrize(
    ("properties", "body", "id_"),
    [
        (Properties(headers={"task": "add", "id": "7"}, correlation_id="7"), b"", "7"),
        (Properties(headers={"task": "add", "id": "7"}, correlation_id="chosen"), b"", "7"),
        (Properties(headers={"task": "add", "id": "7"}), b"", "7"),
        (Properties(headers={"task": "add"}, correlation_id="7"), b"", "7"),
        (Properties(content_type=JSON, correlation_id="7"), OLD, "7"),
        (Properties(content_type=JSON, correlation_id="8"), OLD, None),
        (Properties(content_type=JSON, correlation_id="7"), b'{"task": "sweep"}', None),
        (Properties(content_type=JSON, correlation_id="7"), b"\xff[", None),
        (Properties(headers={"task": "add"}), b"", None),
        (Properties(headers={"inner": {"task": "add"}}, correlation_id="7"), b"", None),
        (Properties(), b"", None),
    ],
)
def test_a_call_has_the_id_that_a_worker_gives_it(properties, body, id_):
    call = read_call(properties.encode(len(body)), lambda: body)

    assert id_ == (call and call.id)


def test_a_damaged_header_is_no_call():
    header = Properties(headers={"task": "add", "id": "7"}, correlation_id="7").encode(0)

    assert not any(read_call(header[:size], bytes) for size in range(len(header)))
