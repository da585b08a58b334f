"""Reads from a call's message which calls of its chain or chord wait for it."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from leveret.amqp import Properties

from .call_keys import TAIL_BYTES, decompress, is_plain
from .calls import Call

_MEMBER_KEYS: Final = {"chain": ("tasks",), "group": ("tasks",), "chord": ("header", "body")}


class Successors(NamedTuple):
    """What waits for a call.

    calls: those whose results somebody may read.
    chords: the IDs of the groups that may be the headers of chords.
    """

    calls: list[Call]
    chords: list[str]


def read_successors(call: Call, body: bytes) -> Successors:
    """Return a call's successors. If its body can't be read, only its own chord is known."""
    own_chords = [call.group] if call.group else []
    found = Successors([], own_chords.copy())
    try:
        embed = _decode_embed(call, body)
        for signature in _flatten([embed.get("chain"), embed.get("chord")]):
            options = signature.get("options") or {}
            if options.get("chord") and options.get("group_id"):
                found.chords.append(str(options["group_id"]))
            is_stored = options.get("reply_to") and not options.get("ignore_result")
            is_single = signature.get("subtask_type") not in _MEMBER_KEYS
            if is_single and is_stored and options.get("task_id"):
                properties = Properties(reply_to=str(options["reply_to"]))
                headers = {"task": str(signature.get("task"))}
                found.calls.append(Call(str(options["task_id"]), properties, headers))
    except ValueError, TypeError, LookupError, AttributeError, RecursionError:
        return Successors([], own_chords)  # Anybody can publish anything with a task's headers.
    return found


def _decode_embed(call: Call, body: bytes) -> Any:  # noqa: ANN401 - as published
    if is_plain(call, body[-TAIL_BYTES:]) or (plain := decompress(call, body)) is None:
        return {}
    if call.properties.content_type == "application/x-msgpack":
        return msgspec.msgpack.decode(plain)[2]
    return json.loads(plain)[2] if call.properties.content_type == "application/json" else {}


def _flatten(value: object) -> Iterator[Mapping[str, Any]]:
    """Yield signatures, with their members and the bodies of the chords that they are in."""
    if isinstance(value, list):
        for one in value:
            yield from _flatten(one)
    elif isinstance(value, dict):
        yield value
        for key in _MEMBER_KEYS.get(value.get("subtask_type", ""), ()):
            yield from _flatten(value["kwargs"].get(key))
        yield from _flatten((value.get("options") or {}).get("chord"))
