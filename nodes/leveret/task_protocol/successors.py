"""Reads from a call's message which calls of its chain or chord wait for it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from leveret.amqp import Properties

from .calls import Call

_NO_SUCCESSORS: Final = re.compile(rb'"chain": ?null, ?"chord": ?null}]$')
_TAIL_BYTES: Final = 40
_MEMBER_KEYS: Final = {"chain": ("tasks",), "group": ("tasks",), "chord": ("header", "body")}


class Successors(NamedTuple):
    """What waits for a call.

    calls: those whose results somebody may read.
    chords: the group IDs of the chords.
    """

    calls: list[Call]
    chords: list[str]


def read_successors(content_type: str | None, body: bytes, group_id: object) -> Successors:
    """Return a call's successors. A body that isn't plain JSON or MessagePack names none."""
    found = Successors([], [])
    try:
        embed = _decode_embed(content_type, body)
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
        if embed.get("chord") and group_id:
            found.chords.append(str(group_id))
    except ValueError, TypeError, LookupError, AttributeError, RecursionError:
        return Successors([], [])  # Anybody can publish anything with a task's headers.
    return found


def _decode_embed(content_type: str | None, body: bytes) -> Any:  # noqa: ANN401 - as published
    if content_type == "application/x-msgpack":
        return msgspec.msgpack.decode(body)[2]
    if content_type != "application/json" or _NO_SUCCESSORS.search(body[-_TAIL_BYTES:]):
        return {}
    return json.loads(body)[2]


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
