"""The bytes of a log entry: a constant frame, and inside it what a group applies.

Owns both layouts; knows no clock, no term, no network.

The frame is the pickle of PySyncObj's call of one method with one argument of bytes: a constant
header, a length and a constant footer. Nothing unpickles it any more, but logs and other nodes
have it, and `is_entry` knows by it what one of us wrote.

Inside: `<BQH` version, stamp in ms, batches; a batch is `<HQQII` node, boot, sequence,
commands, bytes of the commands; a command is `<I` length and its bytes. An empty command
only marks a place among a node's submissions and never reaches the machine. A payload that
begins with `CONFIGURATION` in place of the version is a configuration (see `membership`).

The version is 1 for entries that any program can apply, else `FORMATTED` and the format that it
takes (see `formats`).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from operator import attrgetter, methodcaller
from typing import Final, NamedTuple

from leveret.consensus.errors import BadEntry
from leveret.consensus.formats import NEWEST
from leveret.consensus.membership import (
    Configuration,
    decode_configuration,
    encode_configuration,
)
from leveret.storage import NewerFormat
from leveret.transport import NodeId

NO_OP = b"\x01"
"""What PySyncObj appends at the start of a term, and as entry 1 of every log."""

_REGULAR = b"\x00"
_PICKLE_HEAD = b"\x80\x04K\x00B"  # protocol 4, method number 0, BINBYTES with 4 bytes of length
_PICKLE_TAIL = b"\x85\x86."  # a tuple of one, a pair, stop
_LENGTH = struct.Struct("<I")
_HEAD = _REGULAR + _PICKLE_HEAD
_HEAD_SIZE = len(_HEAD) + _LENGTH.size
_FRAME_SIZE = _HEAD_SIZE + len(_PICKLE_TAIL)
PAYLOAD = slice(_HEAD_SIZE, -len(_PICKLE_TAIL))
"""Where the payload is in a sealed command."""

VERSION = 1
FORMATTED = 0x80
CONFIGURATION = b"\x02"
_ENTRY = struct.Struct("<BQH")
_BATCH = struct.Struct("<HQQII")
BATCHES_MAX = 0xFFFF
BATCH_HEAD_SIZE = _BATCH.size
COMMAND_HEAD_SIZE = _LENGTH.size


class Batch(NamedTuple):
    """Commands of one submitter in one go; the unit of exactly-once.

    boot: grows with every start of the submitter's process.
    sequence: contiguous from 1 within a boot.
    body: `commands` commands, each a length and its bytes.
    needs: the format that a program must know to apply it; kept a whole entry.
    is_early: none of its commands has to wait for the disk (see `raft.early`); isn't stored.
    """

    node: NodeId
    boot: int
    sequence: int
    commands: int
    body: bytes | memoryview
    needs: int = 1
    is_early: bool = False


new_batch: Final = partial(tuple.__new__, Batch)
"""Makes a `Batch` of a tuple of all its fields, without a call in Python."""
_needs = attrgetter("needs")


def seal(*payload: bytes | memoryview) -> bytes:
    """Put the frame around a payload, which may come in several parts."""
    return b"".join((_HEAD, _LENGTH.pack(sum(map(len, payload))), *payload, _PICKLE_TAIL))


def unseal(command: bytes) -> memoryview:
    """Return the payload of a sealed command, without a copy."""
    return memoryview(command)[PAYLOAD]


def stamp_in(command: bytes) -> int:
    """Return the stamp of a sealed command; 0 for one that has none."""
    if command == NO_OP or holds_configuration(command):
        return 0
    stamp_ms: int = _ENTRY.unpack_from(command, _HEAD_SIZE)[1]
    return stamp_ms


def stamp_of(payload: memoryview) -> int:
    """Return the stamp of an entry's payload."""
    stamp_ms: int = _ENTRY.unpack_from(payload)[1]
    return stamp_ms


def is_entry(command: bytes) -> bool:
    """Whether a command from a peer is one of ours: a sealed payload or the no-op."""
    if command == NO_OP:
        return True
    if not (
        len(command) >= _FRAME_SIZE
        and command.startswith(_HEAD)
        and command.endswith(_PICKLE_TAIL)
        and _LENGTH.unpack_from(command, len(_HEAD))[0] == len(command) - _FRAME_SIZE
    ):
        return False
    if holds_configuration(command):
        try:
            configuration_in(command)
        except BadEntry:
            return False
    return True


def seal_configuration(configuration: Configuration) -> bytes:
    """Return the command of the entry that puts a configuration in force."""
    return seal(CONFIGURATION + encode_configuration(configuration))


holds_configuration: Callable[[bytes], bool] = methodcaller("startswith", CONFIGURATION, _HEAD_SIZE)
"""Whether a sealed command is a configuration."""


def configuration_in(command: bytes) -> Configuration:
    """Return the configuration that a sealed command says it holds.

    Raises:
        BadEntry: it does not.
    """
    return decode_configuration(unseal(command)[1:])


def encode_commands(commands: Iterable[bytes]) -> bytes:
    """Join commands to the body of a batch."""
    parts: list[bytes] = []
    for command in commands:
        parts.append(_LENGTH.pack(len(command)))
        parts.append(command)
    return b"".join(parts)


def encode_entry(stamp_ms: int, batches: Sequence[Batch]) -> list[bytes | memoryview]:
    """Return the payload of one entry in parts, which `seal` joins with a single copy."""
    needs = max(map(_needs, batches), default=1)
    version = VERSION if needs == 1 else FORMATTED | needs
    parts: list[bytes | memoryview] = [_ENTRY.pack(version, stamp_ms, len(batches))]
    for node, boot, sequence, commands, body, _, _ in batches:
        parts.append(_BATCH.pack(node, boot, sequence, commands, len(body)))
        parts.append(body)
    return parts


class Entry(NamedTuple):
    """A decoded payload: the stamp, and each batch with the offset of its body in the payload."""

    stamp_ms: int
    batches: list[tuple[Batch, int]]


def decode_entry(payload: bytes | memoryview, *, newest: int = NEWEST) -> Entry:
    """Take a payload apart. If it is a view, the bodies of its batches are views too.

    Raises:
        NewerFormat: it takes a later format than `newest`.
        BadEntry: an unknown version, or lengths that do not add up.
    """
    try:
        version, stamp_ms, count = _ENTRY.unpack_from(payload)
        if version > FORMATTED + newest:
            raise NewerFormat(
                "an entry of the Raft log is too new for this version of Leveret",
                version - FORMATTED,
                newest,
            )
        if version != VERSION and version < FORMATTED:
            raise BadEntry(f"the log entry has the unknown version {version}")
        offset = _ENTRY.size
        batches: list[tuple[Batch, int]] = []
        for _ in range(count):
            node, boot, sequence, commands, size = _BATCH.unpack_from(payload, offset)
            offset += _BATCH.size
            body = payload[offset : offset + size]
            if len(body) != size:
                raise BadEntry(
                    "the log entry is damaged: it ends in the middle of a batch of commands"
                )
            batches.append((new_batch((node, boot, sequence, commands, body, 1, False)), offset))
            offset += size
    except struct.error as error:
        raise BadEntry(
            "the log entry is damaged: the header of a batch of commands is incomplete"
        ) from error
    if offset != len(payload):
        raise BadEntry(
            "the log entry is damaged: there are extra bytes after its last batch of commands"
        )
    return Entry(stamp_ms, batches)


def split_commands(batch: Batch) -> list[tuple[bytes | memoryview, int]]:
    """Return each command of a batch and its offset in the batch's body.

    Raises:
        BadEntry: the lengths or the count do not add up.
    """
    body = batch.body
    commands: list[tuple[bytes | memoryview, int]] = []
    offset = 0
    for _ in range(batch.commands):
        start = offset + COMMAND_HEAD_SIZE
        if start > len(body):
            raise BadEntry("the Raft log entry is damaged: it ends in the middle of a length field")
        offset = start + _LENGTH.unpack_from(body, offset)[0]
        if offset > len(body):
            raise BadEntry(
                "the log entry is damaged: a batch of commands ends in the middle of a command"
            )
        commands.append((body[start:offset], start))
    if offset != len(body):
        raise BadEntry(
            "the log entry is damaged: there are extra bytes after the last command of a batch"
        )
    return commands


def is_whole(batch: Batch) -> bool:
    """Whether the lengths and the count of a batch's commands add up."""
    body, size = batch.body, len(batch.body)
    offset = 0
    for _ in range(batch.commands):
        start = offset + COMMAND_HEAD_SIZE
        if start > size:
            return False
        offset = start + _LENGTH.unpack_from(body, offset)[0]
    return offset == size
