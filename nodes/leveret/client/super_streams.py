"""Super streams: an exchange that divides its messages among several streams."""

from __future__ import annotations

from dataclasses import dataclass
from struct import iter_unpack
from typing import Final

_SEED: Final = 104_729
_MASK: Final = 0xFFFFFFFF


@dataclass(frozen=True)
class SuperStream:
    """The names of a super stream's parts; `Channel.declare_super_stream` returns them.

    name: the exchange. binding_keys: the routing key of each partition, in their order.

    Examples:
        >>> SuperStream("invoices", ("eu", "us")).partitions
        ['invoices-eu', 'invoices-us']
    """

    name: str
    binding_keys: tuple[str, ...]

    @property
    def partitions(self) -> list[str]:
        """The names of the streams."""
        return [f"{self.name}-{key}" for key in self.binding_keys]

    def routing_key(self, key: str) -> str:
        """Return the routing key that sends all messages with `key` to the same partition.

        RabbitMQ's stream clients for Java and Go choose the same partition.

        Examples:
            >>> SuperStream("invoices", ("0", "1", "2")).routing_key("hello1")
            '1'
        """
        return self.binding_keys[_murmur3(key.encode()) % len(self.binding_keys)]


def _murmur3(data: bytes) -> int:
    """Return MurmurHash3 with 32 bits."""
    whole = len(data) // 4 * 4
    found = _SEED
    for (block,) in iter_unpack("<I", data[:whole]):
        found = (_rotated(found ^ _mixed(block), 13) * 5 + 0xE6546B64) & _MASK
    found ^= _mixed(int.from_bytes(data[whole:], "little")) ^ len(data)
    found = (found ^ found >> 16) * 0x85EBCA6B & _MASK
    found = (found ^ found >> 13) * 0xC2B2AE35 & _MASK
    return found ^ found >> 16


def _mixed(block: int) -> int:
    return _rotated(block * 0xCC9E2D51 & _MASK, 15) * 0x1B873593 & _MASK


def _rotated(number: int, bits: int) -> int:
    return (number << bits | number >> 32 - bits) & _MASK
