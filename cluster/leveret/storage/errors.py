"""What can go wrong in storage, by what the caller can do about it."""

from __future__ import annotations


class StorageError(Exception):
    """Base of this package's errors."""


class SyncFailed(StorageError):
    """The disk did not take what was written: end the process, never retry.

    After a failed fsync Linux marks the dirty pages clean, so that a second fsync succeeds though
    the data is gone (the lesson of PostgreSQL's "fsyncgate", 2018).
    """


class CorruptJournal(StorageError):
    """A record that was durable is damaged or missing, and the node can't go on without it.

    Serving without it could break promises already made (votes, acknowledged entries).
    """

    def __init__(self, file: str, offset: int, reason: str) -> None:
        super().__init__(f"{file}, offset {offset}: {reason}")
        self.file = file
        self.offset = offset
        self.reason = reason


class DamagedEntry(StorageError):
    """An entry's command can't be read now. Its log has noted that, so it will be repaired.

    is_lost: it won't, because no node has a whole copy.
    """

    def __init__(self, group: int, index: int, *, is_lost: bool = False) -> None:
        super().__init__(f"entry {index} of Raft group {group} is damaged")
        self.is_lost = is_lost


class CorruptSnapshot(StorageError):
    """No undamaged snapshot joins up with the log: the state cannot be rebuilt from this disk."""


class NewerFormat(StorageError):
    """A later program wrote what is to be read: that one must be installed again.

    Nothing is damaged, and nothing was changed.
    """

    def __init__(self, what: str, found: int, known: int) -> None:
        super().__init__(
            f"{what}. It has format {found}, but the newest supported format is {known}"
        )


class LogViolation(StorageError):
    """The caller broke a law of the Raft log (a gap, a falling term, a cut below the commit).

    Fatal: the state in memory is no longer to be trusted.
    """


class NoSuchEntry(StorageError, LookupError):
    """The entry is not in the log: never appended, cut off, or trimmed and no longer live."""


class FolderInUse(StorageError):
    """Another process has the data folder open; two writers would destroy it."""
