"""Damage to stored data. Each fault leaves a whole copy of everything on some node."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random
from typing import Final

import trio

from chaos.nemesis.fault import NotNow, Target
from leveret.cli.ask import ask_node
from leveret.cli.exits import Failure
from leveret.management.operations.repair import Scrubs

SCRUBBED_WITHIN_S: Final = 60.0


def _files(folder: Path) -> dict[Path, int]:
    """Return the journal files and snapshots, and how much is written of each."""
    sizes = {}
    for path in sorted([*folder.glob("segments/*.log"), *folder.glob("snapshots/*.state")]):
        with suppress(FileNotFoundError):
            sizes[path] = len(path.read_bytes().rstrip(b"\0"))
    return {path: size for path, size in sizes.items() if size}


def _flip_bits(folder: Path, rng: Random) -> None:
    sizes = _files(folder)
    for path in rng.choices(list(sizes), k=3) if sizes else ():
        with suppress(FileNotFoundError), path.open("r+b") as file:
            at = rng.randrange(sizes[path])
            byte = os.pread(file.fileno(), 1, at) or b"\0"
            os.pwrite(file.fileno(), bytes([byte[0] ^ 1 << rng.randrange(8)]), at)
            os.fsync(file.fileno())


def _truncate(folder: Path, rng: Random) -> None:
    sizes = _files(folder)
    journal = [path for path in sizes if path.suffix == ".log"]
    for path in {*journal[-1:], rng.choice(list(sizes))} if sizes else ():
        os.truncate(path, rng.randrange(sizes[path]))


@asynccontextmanager
async def flip_bits(target: Target) -> AsyncIterator[None]:
    """Bits flip on running nodes. Then these crash, or a scrub has to find the damage."""
    for node in target.nodes:
        await trio.to_thread.run_sync(_flip_bits, node.folder, target.rng)
    if target.rng.random() < 0.5:
        for node in target.nodes:
            node.kill()
        yield
        target.cluster.launch(target.nodes)
        return
    yield
    try:
        found = await ask_node(target.nodes[0].folder, "scrub", Scrubs, start=True)
        with trio.move_on_after(SCRUBBED_WITHIN_S):
            while any(node.is_running for node in found.nodes):
                await trio.sleep(0.2)
                found = await ask_node(target.nodes[0].folder, "scrub", Scrubs, start=False)
    except Failure as failure:
        raise NotNow(str(failure)) from None


@asynccontextmanager
async def truncate_files(target: Target) -> AsyncIterator[None]:
    """A node crashes, and its newest journal file and one more file lose their ends."""
    for node in target.nodes:
        node.kill()
        await trio.to_thread.run_sync(_truncate, node.folder, target.rng)
    yield
    target.cluster.launch(target.nodes)
