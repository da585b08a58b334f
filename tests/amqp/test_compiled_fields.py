"""The compiled code reads and writes tables and properties exactly as the Python code does."""

from __future__ import annotations

import sys
from collections import OrderedDict

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from leveret.amqp import Properties, fields
from leveret.amqp import properties as module
from leveret.amqp.definitions import PROPERTIES
from leveret.amqp.errors import AmqpError
from tests.amqp.strategies import properties, tables

_fields = pytest.importorskip("leveret.amqp._fields", reason="it isn't compiled here")

_DAMAGES = st.lists(st.tuples(st.integers(0), st.integers(0, 255)), max_size=2)
_PLAIN = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**64), 2**64) | st.floats() | st.text(max_size=9),
    lambda inner: st.lists(inner) | st.tuples(inner) | st.dictionaries(st.text(max_size=5), inner),
    max_leaves=8,
)


def both(function):
    """Return what a function gives or raises: first with the compiled code, then without it."""
    found = []
    for compiled in (_fields, None):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(fields, "compiled", compiled)
            patch.setattr(module, "compiled", compiled)
            try:
                found.append(repr(function()))
            except (AmqpError, TypeError, ValueError, AttributeError) as error:
                found.append(repr(error))
    return found


def damaged(octets: bytes, damages, cut: int) -> bytes:
    changed = bytearray(octets)
    for at, value in damages:
        changed[at % len(changed)] = value
    return bytes(changed[: len(changed) - cut])


def nested(depth: int) -> dict:
    return {"a": nested(depth - 1)} if depth > 1 else {}


@given(tables, _DAMAGES, st.sampled_from([0, 0, 0, 1, 4]), st.sampled_from([1, 2, 16]))
@example({"a": 1, "b": 2}, [(12, ord("a"))], 0, 16)  # a name occurs twice
def test_both_read_the_same_table(table, damages, cut, depth_max) -> None:
    data = b"xy" + damaged(fields.encode_table(table), damages, cut)

    compiled, python = both(lambda: fields.decode_table(data, 2, depth_max))

    assert python == compiled


@given(properties, _DAMAGES, st.sampled_from([0, 0, 0, 1, 9]))
def test_both_read_the_same_properties(sent, damages, cut) -> None:
    header = damaged(sent.encode(7), damages, cut).ljust(14)

    compiled, python = both(lambda: Properties.decode(header).copy())

    assert python == compiled


@given(
    properties
    | st.builds(Properties, headers=st.dictionaries(st.text(max_size=5), _PLAIN))
    | st.builds(
        lambda name, value: Properties(**{name: value}),
        st.sampled_from([name for name, _ in PROPERTIES]),
        _PLAIN,
    ),
    st.integers(0, 2**64 - 1),
)
@example(Properties(headers={"a": [2**31 - 1, 2**31, -(2**31), -(2**31) - 1, 2**63]}), 0)
@example(Properties(headers={"é" * 128: 1}), 0)
@example(Properties(headers={"a": "x" * 8_160, "b": "y" * 20}), 0)
@example(Properties(headers=OrderedDict(a=1), priority=256), 0)
@example(Properties(headers=nested(128)), 0)
@example(Properties(headers=nested(129)), 0)
def test_both_write_the_same_properties(sent, size) -> None:
    compiled, python = both(lambda: sent.encode(size))

    assert python == compiled


def test_usual_headers_are_not_left_to_python() -> None:
    table = {"task": "add", "retries": 0, "late": False, "limits": [None, 1.5], "more": {}}
    header = _fields.write_properties(("text/plain", None, table, 2, *[None] * 10), 3)
    kind, _, at, mode, *_ = _fields.read_properties(header)

    assert ("text/plain", 2) == (kind, mode)
    assert (table, len(header) - 1) == _fields.read_table(header, at, 2, None)


def test_no_reference_is_lost_or_kept() -> None:
    table = {"a": [None, True, False], "b": fields.Long(1), "c": {"d": None}}
    data = fields.encode_table(table)
    header = Properties(headers=table, type="t").encode(0)
    # From Python 3.12 on, these are immortal, and their counts mean nothing.
    constants = (None, True, False) if sys.version_info < (3, 12) else ()
    shared = (*constants, table, data, header, fields.Long)
    before = [sys.getrefcount(one) for one in shared]

    for _ in range(1_000):
        fields.decode_table(data, 0)
        _fields.read_table(data, 0, 1, fields._read_value)
        _fields.read_properties(header)
        _fields.read_properties(header + b"x")
        Properties(headers=table).encode(0)

    changes = [sys.getrefcount(one) - was for one, was in zip(shared, before, strict=True)]
    assert all(abs(change) < 100 for change in changes), changes
