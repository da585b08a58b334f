"""Storage: the journal of all Raft groups, snapshots, and the disk.

disk       the seam (Disk, AppendFile, ReadFile) and the real disk
syncers    fdatasync without stopping the loop
records    one record as bytes
segments   a file of flushes
reader     a segment at boot: torn writes and damage
end_marker how far the journal went, in case its end is lost
files      entries, read from their segments
bitflips   corrects a single bit
table      where the entries of a log lie, 24 bytes each
cache      recent commands
log        the log of one group and its laws
journal    the one writer: a flush and a sync for all groups
recovery   reading it all at boot
reclaim    giving space back
scrub      finding damage before anybody needs the data
reserve    room held for a full disk
preallocation  of files, where the file system can
snapshots  states, written aside
"""

from leveret.storage.disk import AppendFile, Disk, ReadFile, RealDisk
from leveret.storage.errors import (
    CorruptJournal,
    CorruptSnapshot,
    DamagedEntry,
    FolderInUse,
    LogViolation,
    NewerFormat,
    NoSuchEntry,
    StorageError,
    SyncFailed,
)
from leveret.storage.gate import Gate
from leveret.storage.journal import Journal, JournalConfig
from leveret.storage.log import GroupLog
from leveret.storage.reclaim import Reclaimed, reclaim
from leveret.storage.reserve import RESERVE_FILE, write_in_need
from leveret.storage.scrub import Scrubber
from leveret.storage.snapshots import Snapshot, Snapshots
from leveret.storage.syncers import KernelSyncer, Syncer, ThreadSyncer, pick_syncer

__all__ = [
    "RESERVE_FILE",
    "AppendFile",
    "CorruptJournal",
    "CorruptSnapshot",
    "DamagedEntry",
    "Disk",
    "FolderInUse",
    "Gate",
    "GroupLog",
    "Journal",
    "JournalConfig",
    "KernelSyncer",
    "LogViolation",
    "NewerFormat",
    "NoSuchEntry",
    "ReadFile",
    "RealDisk",
    "Reclaimed",
    "Scrubber",
    "Snapshot",
    "Snapshots",
    "StorageError",
    "SyncFailed",
    "Syncer",
    "ThreadSyncer",
    "pick_syncer",
    "reclaim",
    "write_in_need",
]
