"""Numbers the starts from a data folder, in the file `boot`."""

from __future__ import annotations

from typing import Final

from xxhash import xxh3_64_intdigest

from leveret.node.members.membership import BOOT_FILE
from leveret.storage import Disk, SyncFailed, write_in_need

_NUMBER_BYTES: Final = 20
"""Older versions read no further, and write no checksum after it."""


def last_boot_of(disk: Disk) -> int:
    """Return the number of the last start; 0 at the first, and 1 if the file is damaged."""
    try:
        file = disk.read_file(BOOT_FILE)
    except FileNotFoundError:
        return 0
    try:
        text = file.read(0, 64)
    finally:
        file.close()
    digits = text[:_NUMBER_BYTES].strip()
    is_whole = digits.isdigit() and text in {digits, _encoded(int(digits))}
    return int(digits) if is_whole else 1


async def next_boot(disk: Disk, wall_clock_ms: int) -> int:
    """Return a number greater than at every earlier start from this folder, and keep it."""
    # The clock makes it greater than those of an earlier life whose folder was lost, too.
    boot = max(last_boot_of(disk) + 1, wall_clock_ms)
    try:
        await write_in_need(disk, BOOT_FILE, [_encoded(boot)])
    except OSError as error:  # full, most likely: to be said in words, it is nobody's bug
        raise SyncFailed(f"{BOOT_FILE}: {error.strerror}") from error
    return boot


def _encoded(boot: int) -> bytes:
    number = (b"%d" % boot).ljust(_NUMBER_BYTES)
    return number + b" %016x\n" % xxh3_64_intdigest(number)
