"""What is compiled gives the same events and octets as its Python, whatever the octets are."""

from __future__ import annotations

import sys
from itertools import accumulate

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from leveret.amqp import Delivery, Properties, Publish, encode_record, messages
from tests.amqp.peers import frame, publish
from tests.amqp.strategies import properties

_messages = pytest.importorskip("leveret.amqp._messages", reason="it isn't compiled here")


class Parcel(Delivery):
    __slots__ = ("owner",)


_NUMBERS = st.integers(0, 2**64 - 1)
_SHORT = st.binary(max_size=255).map(lambda octets: bytes([len(octets)]) + octets)
_ROUTES = st.tuples(_SHORT, _SHORT).map(b"".join)


def _deliver(tag: bytes, number: int, bits: int, route: bytes) -> bytes:
    return b"\0\x3c\0\x3c" + tag + number.to_bytes(8, "big") + bytes([bits]) + route


def _publish(route: bytes, bits: int) -> bytes:
    return b"\0\x3c\0\x28\0\0" + route + bytes([bits])


def _ack(number: int, bits: int) -> bytes:
    return b"\0\x3c\0\x50" + number.to_bytes(8, "big") + bytes([bits])


_BITS = st.integers(0, 255)
_CONTENT = st.builds(_deliver, _SHORT, _NUMBERS, _BITS, _ROUTES) | st.builds(
    _publish, _ROUTES, _BITS
)
_METHODS = _CONTENT | st.builds(_ack, _NUMBERS, _BITS)


def _message(payload: bytes, props: Properties, body: bytes) -> bytes:
    return frame(1, 1, payload) + frame(2, 1, props.encode(len(body))) + frame(3, 1, body)


_PIECES = st.one_of(
    st.builds(_message, _METHODS, properties, st.binary()),
    st.builds(_message, _CONTENT, properties, st.binary(min_size=1, max_size=9)),
    st.builds(lambda payload: frame(1, 2, payload), _METHODS),
    st.builds(lambda payload, rest: frame(1, 1, payload + rest), _METHODS, st.binary(max_size=9)),
    st.builds(frame, st.integers(0, 9), st.integers(0, 3), st.binary(max_size=40)),
    st.builds(lambda octets: publish(1, b"")[:-1] + octets, st.binary(max_size=40)),
    st.sampled_from([publish(1, b"same"), publish(2, b"same"), publish(3, b"not idle")]),
)


@given(
    st.lists(_PIECES, min_size=1, max_size=6),
    st.lists(st.tuples(st.integers(0), _BITS), max_size=2),
    st.sampled_from([0, 0, 1, 9, 30]),
    st.sampled_from([4096, 4096, 4096, 100]),
    st.sampled_from([4096, 4096, 4096, 5]),
)
@example([_message(b"\0\x3c\0\x50" * 3, Properties(), b"x")], [], 0, 99, 99)
@example([_message(b"\0\0\0\0" * 3, Properties(), b"x")], [], 0, 99, 99)
def test_both_take_the_same_messages(pieces, damages, cut, payload_max, body_max) -> None:
    octets = bytearray(b"".join(pieces))
    for at, value in damages:
        octets[at % len(octets)] = value
    data = bytes(octets[: len(octets) - cut])

    for start in accumulate(map(len, pieces), initial=0):
        for content in (Publish, Parcel, None) if start <= len(data) else ():
            ours: list[object] = []
            compiled: list[object] = []
            rest = ({1, 2}, content, payload_max, body_max)

            end = messages.take_messages(data, start, ours, *rest)

            assert end == _messages.take_messages(data, start, compiled, *rest)
            assert _parts(ours) == _parts(compiled)


def _parts(events):
    return [(type(event), [getattr(event, name) for name in _slots(event)]) for event in events]


def _slots(event):
    return Delivery.__slots__ if isinstance(event, Delivery) else type(event).__slots__


@given(
    _ROUTES,
    properties,
    st.binary(max_size=40),
    _SHORT,
    _NUMBERS,
    st.booleans(),
    st.booleans(),
    st.sampled_from([0, 8, 20, 131072]),
)
def test_both_frame_a_delivery_alike(
    route, props, body, consumer, tag, redelivered, as_view, frame_max
) -> None:
    record = encode_record(route, props.encode(len(body)), body, is_dead_letter=redelivered)
    stored = memoryview(record) if as_view else record
    arguments = (7, consumer, tag, redelivered, stored, frame_max)
    ours: list[bytes] = []
    compiled: list[bytes] = []

    is_framed = messages.frame_delivery(ours, *arguments)

    assert is_framed == _messages.frame_delivery(compiled, *arguments)
    assert b"".join(ours) == b"".join(compiled)
    assert is_framed == (0 < len(body) <= frame_max - 8)


@pytest.mark.parametrize(
    "record", [b"", b"\1", b"\0\0\0\0\0\0", b"\xff\x7f\0\0\0\0\0", b"\0\0\xff\xff\xff\xff\0"]
)
def test_a_damaged_record_is_not_read_beyond_its_end(record: bytes) -> None:
    out: list[bytes] = []

    assert not _messages.frame_delivery(out, 1, b"c", 1, False, record, 4096)
    assert [] == out
    with pytest.raises(ValueError, match="not a stored message"):
        _messages.summarize_records([record], ())


@pytest.mark.parametrize("content", [int, Properties, 5, object()])
def test_events_of_another_class_are_refused(content: object) -> None:
    with pytest.raises(TypeError):
        _messages.take_messages(publish(1, b"x"), 0, [], {1}, content, 99, 99)


@given(
    st.lists(st.tuples(_ROUTES, properties, st.binary(max_size=40)), max_size=4),
    st.lists(st.binary(min_size=1, max_size=1), max_size=8).map(tuple),
)
def test_both_summarize_records_alike(parts, markers) -> None:
    records = [encode_record(route, props.encode(len(body)), body) for route, props, body in parts]

    summary = _messages.summarize_records(records, markers)

    assert summary == messages.summarize_records(records, markers)
    assert summary[2] == sum(len(body) for _, _, body in parts)


def test_every_reference_is_counted() -> None:
    route = b"\0\1k"
    head = Properties().encode(1)
    record = encode_record(route, head, b"x")
    data = b"".join([_message(_publish(route, 3), Properties(), b"x"), frame(1, 1, _ack(1, 1))])
    delivery = _message(_deliver(b"\1c", 1, 1, route), Properties(), b"x")
    shared = (True, False, None, route, head, record, data, delivery, Publish, Parcel)
    before = [sys.getrefcount(one) for one in shared]

    for _ in range(1_000):
        _messages.take_messages(data, 0, [], {1}, Publish, 99, 99)
        _messages.take_messages(delivery, 0, [], {1}, Parcel, 99, 99)
        _messages.summarize_records([record], (route,))
        for frame_max in (8, 99):
            _messages.frame_delivery([], 1, b"c", 1, True, record, frame_max)

    changes = [sys.getrefcount(one) - was for one, was in zip(shared, before, strict=True)]
    assert all(abs(change) < 100 for change in changes), changes
