"""What is put aside of a damaged folder."""

from __future__ import annotations

from leveret.node.repair.folder import quarantine_damaged_files
from leveret.storage import Journal, JournalConfig, SnapshotFiles
from leveret.testing.disk import MemoryDisk


async def test_damaged_files_are_put_aside_and_the_room_of_the_reserves_is_given_back() -> None:
    disk = MemoryDisk()
    journal = await Journal.open(disk, JournalConfig(reserve_bytes=1000))
    await SnapshotFiles(disk, reserve_bytes=1000).save(3, 40, 7, 6, b"state")
    disk.open_for_append("segments/0000000000000001.log").close()
    journal.close()

    quarantine_damaged_files(disk, ValueError("rot"))

    assert disk.list("damaged") == [
        "segments-0000000000000001.log",
        "snapshots-003-00000000000000000040.state",
    ]
    assert not disk.list("segments")
    assert not disk.list("snapshots")
