"""The broker operations that revoke calls, for callers and workers."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from leveret.client import Properties
from leveret.extensions import revocations
from leveret.task_protocol.names import REVOCATION_STREAM, REVOCATION_STREAM_ARGUMENTS
from leveret.task_protocol.revocations import STAMPS_HEADER, stamp_keys

from .operations import OperationChannel

_REQUEST_OVERHEAD_BYTES: Final = 64


@dataclass
class Revocation:
    """The broker's answer."""

    is_stored: bool
    """False if the broker only keeps its list of the last day."""
    names: dict[str, str | None] = field(default_factory=dict)
    """The task's name, by ID, as in `Revoked`."""
    unreleased: list[str] = field(default_factory=list)
    """The keys to pass to `release`."""


def split_keys(channel: OperationChannel, keys: Sequence[str]) -> Iterator[list[str]]:
    """Split keys into lists that fit into one request."""
    size = revocations.keys_per_request(channel.payload_max)
    return (list(keys[start : start + size]) for start in range(0, len(keys), size))


async def revoke(
    channel: OperationChannel,
    ids: Sequence[str] = (),
    stamps: Mapping[str, object] | None = None,
    *,
    is_relayed: bool = False,
) -> Revocation:
    """Revoke calls by their IDs or stamps.

    is_relayed: the workers have been told already.
    """
    if not channel.capabilities.revocations:
        if not is_relayed:
            await _add_to_list(channel, ids, stamps)
        return Revocation(is_stored=False)
    revocation = Revocation(is_stored=True)
    possible_ids = [id_ for id_ in ids if is_valid_id(id_)]
    for part in split_keys(channel, possible_ids):
        request = revocations.Revoke(part, is_relayed=is_relayed)
        reply = await channel.request(request, revocations.Revoked)
        revocation.names.update(zip(part, reply.names, strict=True))
        if not reply.is_released:
            revocation.unreleased += part
    for some in _split_stamps(stamps or {}, channel.payload_max // 2):
        text = json.dumps(some, default=str)
        if len(text) > channel.payload_max - _REQUEST_OVERHEAD_BYTES:
            continue  # no call has room for such a stamp in its headers
        request = revocations.Revoke(stamps=text, is_relayed=is_relayed)
        if not (await channel.request(request, revocations.Revoked)).is_released:
            revocation.unreleased += stamp_keys(some)
    return revocation


def _split_stamps(stamps: Mapping[str, object], bytes_max: int) -> Iterator[dict[str, object]]:
    for name, value in stamps.items():
        values = list(value) if isinstance(value, list | tuple) else [value]
        size_bytes = len(json.dumps(values, default=str))
        if len(values) > revocations.KEYS_MAX or (len(values) > 1 and size_bytes > bytes_max):
            yield from _split_stamps({name: values[::2]}, bytes_max)
            yield from _split_stamps({name: values[1::2]}, bytes_max)
        else:
            yield {str(name): values}


async def release(channel: OperationChannel, keys: Sequence[str]) -> None:
    """Free the unique keys and queue room of these calls, if they are revoked."""
    if channel.capabilities.revocations:
        for part in split_keys(channel, keys):
            await channel.request(revocations.Release(part), revocations.Released)


def is_valid_id(id_: str) -> bool:
    """Return whether a message can have this text as its correlation ID."""
    try:
        return 0 < len(id_.encode()) <= revocations.NAME_BYTES_MAX
    except UnicodeEncodeError:
        return False


async def _add_to_list(
    channel: OperationChannel, ids: Sequence[str], stamps: Mapping[str, object] | None
) -> None:
    """The fallback for RabbitMQ and older formats: publish to a stream that keeps one day."""
    await channel.declare_queue(REVOCATION_STREAM, arguments=REVOCATION_STREAM_ARGUMENTS)
    for id_ in ids:
        await channel.publish(id_.encode(), REVOCATION_STREAM, properties=Properties())
    if stamps:
        properties = Properties(headers={STAMPS_HEADER: json.dumps(stamps)})
        await channel.publish(b"", REVOCATION_STREAM, properties=properties)
