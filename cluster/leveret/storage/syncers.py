"""Syncing a file without stopping the loop.

Two ways, chosen by probing once at start (see docs/decisions/0003-fsync-by-kernel-aio.md):

* `KernelSyncer`: Linux kernel AIO. `io_submit` hands the fdatasync to a worker inside the kernel,
  completion raises an eventfd that trio waits for. No Python thread is involved, so no thread has
  to win the GIL back from a busy loop.
* `ThreadSyncer`: one thread that sits in fdatasync, where the kernel has no AIO.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import platform
import queue
import select
import struct
import sys
import tempfile
import threading
from contextlib import suppress
from typing import Protocol

import outcome
import trio

from leveret.storage.descriptors import SCARCE

_PROBE_S = 5.0
_CLOSE_S = 2.0
_EVENTS_MAX = 64

# include/uapi/linux/aio_abi.h
_IOCB = struct.Struct("<QIiHhIQQqQII")
_IO_EVENT = struct.Struct("<QQqq")
_OPCODE_FSYNC = 2
_OPCODE_FDSYNC = 3
_FLAG_RESFD = 1


class _Numbers:
    """System call numbers of one architecture (setup, destroy, getevents, submit)."""

    def __init__(self, setup: int, destroy: int, getevents: int, submit: int) -> None:
        self.setup, self.destroy = setup, destroy
        self.getevents, self.submit = getevents, submit


_NUMBERS = {
    "x86_64": _Numbers(206, 207, 208, 209),
    "aarch64": _Numbers(0, 1, 4, 2),
}


class Syncer(Protocol):
    """Brings what was written to a file descriptor onto the disk."""

    async def sync(self, fd: int, *, whole: bool = False) -> None:
        """Wait until the data of `fd` is durable (with `whole`, also all metadata: for folders).

        A checkpoint. May run for several descriptors at a time. On Cancelled the sync may still
        be under way; nothing may be concluded from it.

        Raises:
            OSError: the disk failed; what was written since the last sync is in doubt for ever.
        """

    def begin(self, fd: int) -> bool:
        """Begin a sync whose end `ended` tells, one at a time; False if only `sync` can do it."""

    async def ended(self) -> None:
        """Wait for the end of what `begin` began, or is yet to begin. For one task.

        Raises:
            OSError: as `sync`.
        """

    def has_ended(self) -> bool:
        """Say whether what `begin` began has ended well; then `ended` waits for the next one."""

    def close(self) -> None:
        """Give back the system's resources."""


class KernelSyncer:
    """Syncs by Linux kernel AIO.

    Raises:
        OSError: this kernel, container or filesystem does not do it (found by a real sync).
    """

    def __init__(self, folder: str) -> None:
        numbers = _NUMBERS.get(platform.machine()) if sys.platform == "linux" else None
        if numbers is None or sys.byteorder != "little" or ctypes.sizeof(ctypes.c_void_p) != 8:
            raise OSError("this machine's kernel does not support asynchronous disk syncs")
        self._numbers = numbers
        # PyDLL keeps the GIL: these calls return in microseconds, and releasing the GIL around
        # them would hand it to another thread for up to a switch interval (5 ms).
        self._syscall = ctypes.PyDLL(None, use_errno=True).syscall
        self._syscall.restype = ctypes.c_long
        self._context = ctypes.c_ulong(0)
        self._call(
            ctypes.c_long(numbers.setup), ctypes.c_uint(_EVENTS_MAX), ctypes.byref(self._context)
        )
        self._events = ctypes.create_string_buffer(_IO_EVENT.size * _EVENTS_MAX)
        no_wait = ctypes.create_string_buffer(struct.pack("<qq", 0, 0), 16)
        # The arguments of both calls are made once: that takes longer than the calls.
        self._block = ctypes.create_string_buffer(_IOCB.size)
        blocks = (ctypes.c_void_p * 1)(ctypes.addressof(self._block))
        self._submitting = (ctypes.c_long(numbers.submit), self._context, ctypes.c_long(1), blocks)
        self._collecting = (
            ctypes.c_long(numbers.getevents),
            self._context,
            ctypes.c_long(0),
            ctypes.c_long(_EVENTS_MAX),
            self._events,
            no_wait,
        )
        self._results: dict[int, int] = {}
        self._waiting: set[int] = set()
        self._next = 1
        # One eventfd for each sync under way, because only one task may wait for one descriptor.
        # There is one from the start: clients may have all descriptors when the next is wanted.
        self._idle_eventfds: list[int] = []
        self._under_way = 0
        self._has_idle = trio.lowlevel.ParkingLot()
        self._begun = 0
        self._bell = -1
        """The eventfd of what `begin` begins: whoever waits for it need not be woken before."""
        try:
            self._idle_eventfds.append(_new_eventfd())
            self._probe(folder)
            self._bell = _new_eventfd()
        except BaseException:
            self.close()
            raise

    async def sync(self, fd: int, *, whole: bool = False) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        eventfd = await self._take_eventfd()
        self._under_way += 1
        try:
            result = await self._sync_with(eventfd, fd, whole=whole)
        finally:
            self._under_way -= 1
            self._has_idle.unpark()
        if result < 0:
            raise OSError(-result, os.strerror(-result))

    def begin(self, fd: int) -> bool:
        try:
            self._begun = self._submit(fd, self._bell, _OPCODE_FDSYNC)
        except OSError:
            return False  # `sync` tells the reason, if it persists
        return True

    async def ended(self) -> None:
        try:
            while self._begun not in self._results:
                await trio.lowlevel.wait_readable(self._bell)
                with suppress(BlockingIOError):  # `has_ended` may have come first
                    os.eventfd_read(self._bell)
                    self._collect()
            result = self._results.pop(self._begun)
        finally:
            # The end of one that was given up must not be taken for that of the next.
            self._waiting.discard(self._begun)
            self._results.pop(self._begun, None)
            self._begun = 0
        if result < 0:
            raise OSError(-result, os.strerror(-result))

    def has_ended(self) -> bool:
        try:
            os.eventfd_read(self._bell)
        except BlockingIOError:
            return False
        self._collect()
        if self._results.get(self._begun) != 0:
            os.eventfd_write(self._bell, 1)  # `ended` is to tell why
            return False
        del self._results[self._begun]
        self._begun = 0
        return True

    async def _sync_with(self, eventfd: int, fd: int, *, whole: bool) -> int:
        ticket = self._submit(fd, eventfd, _OPCODE_FSYNC if whole else _OPCODE_FDSYNC)
        try:
            await trio.lowlevel.wait_readable(eventfd)
            os.eventfd_read(eventfd)
            result = self._take(ticket)
        except BaseException:
            # The kernel holds its own references to both descriptors; the late result is dropped.
            self._waiting.discard(ticket)
            os.close(eventfd)
            raise
        self._idle_eventfds.append(eventfd)
        return result

    async def _take_eventfd(self) -> int:
        """Return an idle one or a new one; without a descriptor for it, wait for another sync."""
        while not self._idle_eventfds:
            try:
                return _new_eventfd()
            except OSError as error:
                if error.errno not in SCARCE or not self._under_way:
                    raise
            await self._has_idle.park()
        return self._idle_eventfds.pop()

    def close(self) -> None:
        """Give back the kernel's context; waits for syncs still under way."""
        if self._context.value:
            self._call(ctypes.c_long(self._numbers.destroy), self._context)
            self._context.value = 0
        for eventfd in self._idle_eventfds:
            os.close(eventfd)
        self._idle_eventfds.clear()
        if self._bell >= 0:
            os.close(self._bell)
            self._bell = -1

    def _submit(self, fd: int, eventfd: int, opcode: int) -> int:
        ticket = self._next
        self._next += 1
        # The kernel copies the block while it submits.
        _IOCB.pack_into(
            self._block, 0, ticket, 0, 0, opcode, 0, fd, 0, 0, 0, 0, _FLAG_RESFD, eventfd
        )
        self._call(*self._submitting)
        self._waiting.add(ticket)
        return ticket

    def _take(self, ticket: int) -> int:
        """Return the result of a finished sync."""
        self._collect()
        return self._results.pop(ticket)

    def _collect(self) -> None:
        """Store the results of all syncs that finished and are waited for."""
        count = self._call(*self._collecting)
        for at in range(count):
            done, _, result, _ = _IO_EVENT.unpack_from(self._events, at * _IO_EVENT.size)
            if done in self._waiting:
                self._waiting.discard(done)
                self._results[done] = result

    def _call(self, *arguments: object) -> int:
        result = int(self._syscall(*arguments))
        if result < 0:
            error = ctypes.get_errno()
            raise OSError(error, os.strerror(error))
        return result

    def _probe(self, folder: str) -> None:
        """Sync one real file, so that a kernel that only pretends is found out at start."""
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(b"probe")
            file.flush()
            (eventfd,) = self._idle_eventfds
            ticket = self._submit(file.fileno(), eventfd, _OPCODE_FDSYNC)
            poll = select.poll()
            poll.register(eventfd, select.POLLIN)
            if not poll.poll(_PROBE_S * 1000):
                raise OSError("the kernel did not finish an asynchronous disk sync in time")
            os.eventfd_read(eventfd)
            result = self._take(ticket)
            if result < 0:
                raise OSError(-result, os.strerror(-result))


class ThreadSyncer:
    """Syncs in one thread of its own.

    One thread for all calls instead of `trio.to_thread` for each: 115 against 272 µs CPU.
    """

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="leveret-sync", daemon=True)
        self._thread.start()

    async def sync(self, fd: int, *, whole: bool = False) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        job = _Job(fd, whole=whole)
        self._jobs.put(job)

        def abort(_: object) -> trio.lowlevel.Abort:
            job.abandoned = True
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)

    def begin(self, fd: int) -> bool:
        return False

    async def ended(self) -> None:
        await trio.sleep_forever()

    def has_ended(self) -> bool:
        return False

    def close(self) -> None:
        """End the thread; waits for the sync under way, unless the disk hangs."""
        self._jobs.put(None)
        self._thread.join(_CLOSE_S)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            job.result = outcome.capture(_sync, job.fd, whole=job.whole)
            try:
                job.token.run_sync_soon(job.finish)
            except trio.RunFinishedError:
                continue  # the loop is gone, and with it whoever waited


class _Job:
    """One sync on its way through the thread and back."""

    def __init__(self, fd: int, *, whole: bool) -> None:
        self.fd = fd
        self.whole = whole
        self.token = trio.lowlevel.current_trio_token()
        self.task = trio.lowlevel.current_task()
        self.abandoned = False
        self.result: outcome.Value[None] | outcome.Error = outcome.Value(None)

    def finish(self) -> None:
        if not self.abandoned:
            trio.lowlevel.reschedule(self.task, self.result)


def pick_syncer(folder: str) -> Syncer:
    """Return the best syncer that works in `folder`."""
    try:
        return KernelSyncer(folder)
    except OSError:
        return ThreadSyncer()


def _new_eventfd() -> int:
    return os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)


def _sync(fd: int, *, whole: bool) -> None:
    # On macOS, fsync leaves the data in the drive's cache. F_FULLFSYNC empties that cache, so it
    # also covers what other code has written with a plain fsync before.
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in {errno.ENOTSUP, errno.ENOTTY, errno.EINVAL}:
                raise
            os.fsync(fd)  # the best that this file system offers, such as a network share
    elif whole:
        os.fsync(fd)
    else:
        os.fdatasync(fd)
