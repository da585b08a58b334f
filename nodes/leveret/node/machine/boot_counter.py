"""Gives each start of a node a boot number, stored in the file `boot`."""

from __future__ import annotations

from typing import Final

from xxhash import xxh3_64_intdigest

from leveret.node.members.membership import BOOT_FILE
from leveret.storage import Disk, SyncFailed, write_using_reserve

_BOOT_NUMBER_BYTES: Final = 20
"""The width of the boot number in the file. Older versions read only this many bytes, and write no
checksum."""


def read_last_boot_number(disk: Disk) -> int:
    """Return the last boot number; 0 if there is none, and 1 if the file is damaged."""
    try:
        file = disk.open_for_read(BOOT_FILE)
    except FileNotFoundError:
        return 0
    try:
        text = file.read(0, 64)
    finally:
        file.close()
    digits = text[:_BOOT_NUMBER_BYTES].strip()
    is_valid = digits.isdigit() and text in {digits, _encode_boot_file(int(digits))}
    return int(digits) if is_valid else 1


async def allocate_boot_number(disk: Disk, wall_clock_ms: int) -> int:
    """Store and return a boot number that is greater than all earlier ones."""
    # Using the clock keeps the number increasing even if the data folder was lost.
    boot = max(read_last_boot_number(disk) + 1, wall_clock_ms)
    try:
        await write_using_reserve(disk, BOOT_FILE, [_encode_boot_file(boot)])
    # The disk is probably full, so report a normal error instead of a bug.
    except OSError as error:
        raise SyncFailed(f"{BOOT_FILE}: {error.strerror}") from error
    return boot


def _encode_boot_file(boot: int) -> bytes:
    number = (b"%d" % boot).ljust(_BOOT_NUMBER_BYTES)
    return number + b" %016x\n" % xxh3_64_intdigest(number)
