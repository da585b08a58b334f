"""Faults of what a process needs: room on its disk, descriptors, connections, the right time."""

from __future__ import annotations

import contextlib
import errno
import resource
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Final

import trio

from chaos.members import Node
from chaos.nemesis.fault import NotNow, Target

BALLAST: Final = "ballast"
CHUNKS: Final = (1 << 20, 1 << 12)
NEARLY: Final = 20 << 20
"""The room that is left where not all of it is taken."""
STORM: Final = 200
"""Connections of a storm."""
SPARE: Final = 2
"""Descriptors that a node may still open when it is short of them."""
JUMP_S: Final = 10 * 3600.0
"""How far a clock may jump; less than a day, for which certificates allow."""


@asynccontextmanager
async def fill_disk(target: Target) -> AsyncIterator[None]:
    """Another program takes all the room, or nearly all, on a node's disk."""
    ballasts = [target.cluster.small_disks[node.number] / BALLAST for node in target.nodes]
    keep = target.rng.choice((0, NEARLY))
    for ballast in ballasts:
        await trio.to_thread.run_sync(_fill, ballast, keep)
    yield
    for ballast in ballasts:
        ballast.unlink(missing_ok=True)


def _fill(ballast: Path, keep: int) -> None:
    """Take all the room that the disk has, and give `keep` octets of it back."""
    with ballast.open("wb", buffering=0) as file:
        for size in CHUNKS:
            try:
                while True:
                    file.write(bytes(size))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
        file.truncate(max(file.tell() - keep, 0))


@asynccontextmanager
async def storm(target: Target) -> AsyncIterator[None]:
    """Clients by the hundred that connect, say something or nothing, and stay."""
    streams: list[trio.SocketStream] = []
    async with trio.open_nursery() as nursery:
        nursery.cancel_scope.deadline = trio.current_time() + 5.0
        for node in target.nodes:
            for _ in range(STORM):
                nursery.start_soon(_connect, node, target.rng, streams)
    yield
    for stream in streams:
        await trio.aclose_forcefully(stream)


async def _connect(node: Node, rng: Random, streams: list[trio.SocketStream]) -> None:
    # A node that is down refuses, one that is short of descriptors hangs up.
    with contextlib.suppress(OSError, trio.BrokenResourceError):
        stream = await trio.open_tcp_stream(node.host.address, node.host.amqp_port)
        streams.append(stream)
        words = rng.choice(
            (b"", b"AMQP\x00\x00\x09\x01", b"AMQP\x00\x01\x00\x00", rng.randbytes(99))
        )
        if words:
            await stream.send_all(words)


@asynccontextmanager
async def take_descriptors(target: Target) -> AsyncIterator[None]:
    """A node may open hardly a descriptor more, and clients want many."""
    limits: list[tuple[int, tuple[int, int]]] = []
    for node in target.nodes:
        if not node.is_running:
            raise NotNow(f"{node} is down")
        open_now = _highest_descriptor(node.pid) + 1
        before = resource.prlimit(node.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(node.pid, resource.RLIMIT_NOFILE, (open_now + SPARE, before[1]))
        limits.append((node.pid, before))
    async with storm(target):
        yield
        for pid, before in limits:
            with contextlib.suppress(ProcessLookupError):
                resource.prlimit(pid, resource.RLIMIT_NOFILE, before)


def _highest_descriptor(pid: int) -> int:
    return max(int(entry.name) for entry in Path(f"/proc/{pid}/fd").iterdir())


@asynccontextmanager
async def jump_clock(target: Target) -> AsyncIterator[None]:
    """The wall clock of a node jumps, and jumps back."""
    files = [clock_file(node.folder.parent, node.number) for node in target.nodes]
    by_s = target.rng.uniform(-JUMP_S, JUMP_S)
    for file in files:
        set_clock(file, by_s)
    yield
    for file in files:
        set_clock(file, 0.0)


def clock_file(folder: Path, number: int) -> Path:
    """Return the file from which libfaketime reads by how much a node's clock is wrong."""
    return folder / f"node-{number}.clock"


def set_clock(file: Path, by_s: float) -> None:
    """Have a node's clock be wrong by so much, from a second from now on at the latest."""
    # At once whole: it is read at any time.
    fresh = file.with_suffix(".new")
    fresh.write_text(f"{by_s:+.3f}s\n")
    fresh.replace(file)


def clock_tools(library: Path, file: Path) -> list[str]:
    """Return what stands before a command so that its clock can be set; trio's is not touched."""
    set_clock(file, 0.0)
    return [
        "env",
        f"LD_PRELOAD={library}",
        f"FAKETIME_TIMESTAMP_FILE={file}",
        "FAKETIME_CACHE_DURATION=1",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
        # Times of files are nobody's concern, and a start looks at many files.
        "NO_FAKE_STAT=1",
    ]
