"""What `leveret chaos` concludes from the frames of a connection."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from leveret.amqp import Properties, spec
from leveret.amqp.frames import encode_content, encode_method
from leveret.cli.chaos.observations import Activity, Exit, Observations, Stall
from leveret.cli.chaos.observer import PROTOCOL_HEADER, ConnectionObserver
from leveret.cli.chaos.plan import Fault
from leveret.cli.chaos.verdict import judge

FAULTS = [Fault(1.0, 2.0, "reset", (1, 2, 3))]
CONFIRMS, CONFIRM = spec.ConfirmSelect(), spec.BasicAck(delivery_tag=1)
FAULT, LOST = "a fault begins", "the connection ends, and the client may open another"
REPLIES = (spec.BasicAck, spec.BasicConsumeOk, spec.BasicDeliver, spec.ConnectionCloseOk)


def publish(body=b"order", exchange=""):
    method = spec.BasicPublish(exchange=exchange, routing_key="q").encode()
    return encode_content(1, method, Properties().encode(len(body)), body, 10)


def consume(**options):
    return [
        spec.BasicConsume(queue="q", **options),
        spec.BasicConsumeOk(consumer_tag="c"),
        spec.BasicDeliver(consumer_tag="c", delivery_tag=1, exchange="", routing_key="q"),
    ]


def observe(script, chunk_bytes=1000):
    activity, observer = Activity("shop"), None
    for step in script:
        if observer is None:
            observer = ConnectionObserver(activity, set(), lambda: 5.0)
            observer.on_client_data(PROTOCOL_HEADER)
        if step is FAULT:
            observer.on_fault("all connections broke")
        elif step is LOST:
            observer = observer.on_lost(set())
        else:
            data = step if isinstance(step, bytes) else encode_method(1, step.encode())
            feed = observer.on_broker_data if isinstance(step, REPLIES) else observer.on_client_data
            for at in range(0, len(data), chunk_bytes):
                feed(data[at : at + chunk_bytes])
    return activity


def kinds(activity, **seen):
    return [one.kind for one in judge(Observations([activity], FAULTS, **seen)).findings]


@pytest.mark.parametrize("chunk_bytes", [1, 1000])
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ([], ["no-traffic"]),
        ([publish(exchange="celeryev")], ["no-traffic"]),
        ([publish()], ["no-confirms"]),
        ([spec.TxSelect(), publish()], []),
        ([CONFIRMS, publish(), FAULT, LOST, CONFIRMS, publish(), CONFIRM], []),
        ([CONFIRMS, FAULT, publish(), LOST, CONFIRMS, publish(b"next"), CONFIRM], ["not-resent"]),
        ([CONFIRMS, publish(), CONFIRM, FAULT, LOST], ["no-reconnect"]),
        (consume(no_ack=True), ["auto-ack"]),
        ([spec.QueueDeclare(queue="q", exclusive=True), *consume(no_ack=True)], []),
        ([spec.QueueDeclare(queue="q"), *consume()], ["transient-queue"]),
        ([spec.QueueDeclare(queue="q", passive=True), *consume()], []),
        ([*consume(), FAULT, LOST], ["no-reconnect"]),
        ([*consume(), FAULT, LOST, *consume()], []),
        ([*consume(), spec.BasicCancel(consumer_tag="c"), FAULT, LOST], []),
    ],
)
def test_the_findings_follow_from_the_frames(script, expected, chunk_bytes):
    assert kinds(observe(script, chunk_bytes)) == expected


@pytest.mark.parametrize(
    ("heartbeat_s", "expected"), [(0, ["no-heartbeat"]), (4, []), (60, ["no-heartbeat"])]
)
def test_a_stall_is_a_failure_unless_the_heartbeat_would_soon_end_it(heartbeat_s, expected):
    activity = observe(consume())
    activity.stall = Stall("node 1 froze", 9.0, heartbeat_s)

    assert kinds(activity) == expected


def test_redeliveries_are_named_only_if_the_check_fails():
    activity = observe(consume())
    activity.redelivered["q"] = 3

    assert kinds(activity, check=Exit(0, "")) == []
    assert kinds(activity, check=Exit(1, "")) == ["check-failed", "repeats"]


@given(
    st.lists(st.tuples(st.sampled_from(sorted(spec.METHODS)), st.binary(max_size=20))), st.binary()
)
def test_malformed_frames_never_count_as_deliveries(methods, rest):
    frames = [encode_method(1, id_.to_bytes(4) + arguments) for id_, arguments in methods]

    assert not observe([*frames, rest]).delivered
