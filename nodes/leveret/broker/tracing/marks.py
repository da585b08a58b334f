"""What a trace keeps of a message, so that a search can find it later. Pure.

A mark never contains the body, or the arguments of a task. It has one of three forms:

    the content header              in which the arguments of a task are overwritten
    `#` and an id                   a task whose header was already recorded when it was published
    `R`, a state, and the header    a task's result; a failure also has the class of its exception

Marks are made for every task, so they are cut out of the stored message without decoding it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple
from zlib import crc32

from leveret.amqp.delivery import places_of
from leveret.amqp.editing import EditedHeader
from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import Value, decode_value, encode_shortstr, split_table
from leveret.amqp.properties import CONTENT_ENCODING, CONTENT_TYPE, HEADER_MIN, HEADERS, Properties

ALWAYS: Final = (b"taskS", b"\x05at_msl")
"""A content header contains one of these if its message is a task, a result or a workflow's."""
OUTCOMES: Final = "amq.rabbitmq.reply-to.trace"
"""The routing key with which workers report failures of tasks whose results nobody stores."""
HEADER_MAX: Final = 4096
"""A longer content header loses its long values."""
VALUE_MAX: Final = 200
"""Characters of a value that isn't long."""
NAMES_MAX: Final = 100
"""Headers of a long content header that are read."""
SAMPLES: Final = 1 << 32
"""`sample_of` returns numbers below this."""

_TASK: Final = b"\x04taskS"
_RESULT: Final = b"\x09told-taskS"
_FAILED_STEPS: Final = (b"\x06failed", b"\x05tried")
"""The types of the records in which a workflow gets the failure of a task."""
_ID: Final = b"\x02idS\0\0\0"
_ARGUMENTS: Final = b"argsreprS"  # also the end of `kwargsrepr`
_STATE: Final = re.compile(rb"status[^A-Z]{1,12}([A-Z][A-Z_]{1,31})")
_EXCEPTION: Final = re.compile(rb"exc_type[^A-Za-z]{1,12}(\w{1,80})")
_DELIVERY_COUNT: Final = re.compile(rb"\x10x-delivery-countl.{8}", re.DOTALL)
_KEPT_FIRST: Final = ("task", "id", "parent_id", "root_id", "retries", "traceparent")

Octets = bytes | memoryview


def is_always_recorded(record: Octets, signs: Iterable[bytes] = ALWAYS) -> bool:
    """Whether a stored message is a dead letter, or belongs to a task or a workflow."""
    header_at, body_at = places_of(record)
    return record[1] > 127 or any(map(bytes(record[header_at:body_at]).__contains__, signs))


def full_mark(record: Octets) -> bytes:
    """Return the mark that describes a stored message."""
    header_at, body_at = places_of(record)
    header = bytes(record[header_at:body_at])
    if len(header) > HEADER_MAX:
        header = _shortened(header)
    at = header.find(_ARGUMENTS)
    while at >= 0:
        start = at + len(_ARGUMENTS) + 4
        stop = min(start + int.from_bytes(header[start - 4 : start]), len(header))
        header = header[:start] + bytes(max(stop - start, 0)) + header[stop:]
        at = header.find(_ARGUMENTS, stop)
    if _RESULT not in header and not (ALWAYS[1] in header and header.endswith(_FAILED_STEPS)):
        return header
    found = _STATE.search(record, body_at, body_at + 400)
    state = b"" if found is None else found[1]
    if state != b"SUCCESS" and (found := _EXCEPTION.search(record, body_at, body_at + 600)):
        state += b" " + found[1]
    return b"R%b\n%b" % (state, header)


def short_mark(record: Octets) -> bytes | None:
    """Return the mark for deliveries of a task or a dead letter; None for other messages."""
    header_at, body_at = places_of(record)
    header = bytes(record[header_at:body_at])
    at = header.find(_TASK)
    if at < 0:
        return full_mark(record) if record[1] > 127 else None
    at = header.find(_ID, at) + len(_ID)
    if not len(_ID) <= at < len(header):
        return full_mark(record)
    return b"#" + header[at + 1 : at + 1 + header[at]]


def sample_of(record: Octets) -> int:
    """Return a number that is the same for a message on every node, and at every delivery."""
    header_at, body_at = places_of(record)
    at, has_table = _table_at(record, header_at)
    if has_table:
        at += 4  # a queue that counts deliveries changes the length of the table
    # CRC-32 is linear, so ids that count up would be sampled in patterns without the factor.
    return crc32(_DELIVERY_COUNT.sub(b"", record[at : body_at + 64])) * 0x9E3779B1 % SAMPLES


def _table_at(octets: Octets, header_at: int) -> tuple[int, bool]:
    """Return the place for the table in a content header, and whether it has one."""
    present = octets[header_at + 12] << 8
    at = header_at + HEADER_MIN
    if present & CONTENT_TYPE:
        at += 1 + octets[at]
    if present & CONTENT_ENCODING:
        at += 1 + octets[at]
    return at, bool(present & HEADERS)


def _short_values(header: bytes) -> Iterator[tuple[str, Value]]:
    """Yield a task's ids and the first headers, at a cost that doesn't grow with the others."""
    at, has_table = _table_at(header, 0)
    if not has_table:
        return
    table = header[at : at + 4 + int.from_bytes(header[at : at + 4])]
    first = split_table(table, NAMES_MAX)
    for name in (*_KEPT_FIRST, *first):
        octets = first.get(name, b"")
        if not octets and len(first) == NAMES_MAX:
            octets = table.partition(encode_shortstr(name))[2]
        if octets[:1] not in {b"", b"A", b"F"}:  # arrays and tables take long to decode
            with suppress(AmqpError):
                yield name, decode_value(octets)


def _shortened(header: bytes) -> bytes:
    """Return a content header that has only the ids and the short headers of a long one."""
    try:
        properties = Properties.decode(header)
        kept = Properties(
            message_id=properties.message_id,
            correlation_id=properties.correlation_id,
            reply_to=properties.reply_to,
        )
        values = list(_short_values(header))
    except AmqpError:
        return Properties().encode(0)
    headers: dict[str, Value] = {}
    room = HEADER_MAX // 2
    for name, value in values:
        if isinstance(value, (str, int)) and len(str(value)) <= VALUE_MAX:
            room -= len(name) + len(str(value))
            if room < 0:
                break
            headers[name] = value
    kept.headers = headers
    return kept.encode(0)


class Marked(NamedTuple):
    """What a mark says about its message."""

    task_id: str = ""
    message_id: str = ""
    correlation_id: str = ""
    reply_to: str = ""
    type: str = ""
    headers: dict[str, Value] = {}  # noqa: RUF012 - nobody changes it
    state: str | None = None
    """Of a result, such as `SUCCESS` or `FAILURE KeyError`; None for other messages."""

    def text(self, name: str) -> str:
        """Return a header as text that JSON can contain; empty if it is missing or a table."""
        value = self.headers.get(name)
        return _text(value) if isinstance(value, (str, bytes, int, float)) else ""


def read_mark(mark: bytes) -> Marked:
    """Return what a mark says. Parts that a client wrote in a malformed way are left out."""
    if mark.startswith(b"#"):
        return Marked(task_id=_text(mark[1:]))
    state = None
    if mark.startswith(b"R"):
        words, _, mark = mark[1:].partition(b"\n")
        state = _text(words)
    try:
        edited, properties = EditedHeader(mark), Properties.decode(mark)
        ids = properties.message_id, properties.correlation_id, properties.reply_to, properties.type
    except AmqpError:
        return Marked(state=state)
    headers = {name: edited.get(name) for name in edited.names if not name.endswith("argsrepr")}
    task_id = headers.get("id") if "task" in headers else None
    if state is not None:
        # A result is addressed to its task, and then to the process that called it.
        addressed = headers.get("x-stream-filter-value")
        task_id = addressed[0] if isinstance(addressed, list) and addressed else ids[1]
    task, message, correlation, reply_to, kind = (
        _text(one) if isinstance(one, str) else "" for one in (task_id, *ids)
    )
    return Marked(task, message, correlation, reply_to, kind, headers, state)


def _text(value: str | bytes | float) -> str:
    if isinstance(value, str):
        value = value.encode("utf-8", "surrogateescape")
    if isinstance(value, int) and not isinstance(value, bool):
        return f"{value:d}"  # the types of the wire have their names in their `repr`
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)
