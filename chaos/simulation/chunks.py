"""Clients of the stream protocol in a simulated cluster, and the promises that they check.

- Each confirmed entry of a named publisher is in the stream once and in order, although the
  publisher sends its unconfirmed entries again after each failure.
- All readers see the same message at an offset, and a subscription has no gaps.
- A stored offset that a query has returned is never lost.
- After the faults, a group has exactly one active consumer, which reads to the end.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any, Final

import trio

from chaos.simulation.workload import Clients
from chaos.simulation.world import STREAM_PORT, until
from leveret.protocols.stream import frames
from leveret.protocols.stream.frames import Code, OffsetSpec, Start
from tests.support.stream_client import (
    Delivered,
    Gone,
    Lost,
    StreamClient,
    Update,
    batch,
    entry,
    publish_frame,
)

STREAM: Final = "c0"
PUBLISHERS: Final = ("a", "b")
MEMBERS: Final = ("m0", "m1")
SHARE: Final = 0.25
"""Of the seeds that have no stream for AMQP clients."""
SILENT_S: Final = 3.0
SETTLE_S: Final = 20.0
_GROUP: Final = {"single-active-consumer": "true", "name": "group"}


def draw_chunks(seed: int) -> bool:
    """Draw whether a seed has clients of the stream protocol."""
    return Random(f"chunks/{seed}").random() < SHARE


def bodies_of(publisher: str, number: int) -> list[bytes]:
    """Return the messages of an entry; every third entry is a batch."""
    parts = range(1 if number % 3 else 2)
    return [f"{publisher} {number} {part} ".encode().ljust(900, b".") for part in parts]


class ChunkClients:
    """See the module. `problems` lists the broken promises."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self.problems: dict[str, None] = {}
        self._sent = Counter[str]()
        self._confirmed = Counter[str]()
        self._seen: dict[int, bytes] = {}
        self._stored = 0
        self._active: dict[str, int] = {}
        """The active members of the group, each with its next offset."""

    def start(self, *, publishing: trio.Nursery, consuming: trio.Nursery) -> None:
        """Let all clients begin. They wait by themselves until the cluster is upgraded."""
        clients = self._clients
        for name in PUBLISHERS:
            work = partial(self._publish, name)
            publishing.start_soon(self._repeat, name, work, lambda: clients.publishing)
        publishing.start_soon(self._repeat, "store", self._store, lambda: clients.publishing)
        for name in MEMBERS:
            work = partial(self._consume, name)
            consuming.start_soon(self._repeat, name, work, lambda: clients.consuming)

    async def _repeat(
        self,
        name: str,
        work: Callable[[StreamClient], Awaitable[None]],
        goes_on: Callable[[], bool],
    ) -> None:
        """Do `work` in one connection after the other."""
        world = self._clients.world
        rng = world.rng(f"chunks {name}")
        while goes_on():
            with self._clients.elsewhere():
                socket = trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_STREAM)
            client = StreamClient(socket, within_s=SILENT_S)
            try:
                with trio.fail_after(SILENT_S):
                    await socket.connect(
                        (world.hosts[rng.choice(world.nodes)].address, STREAM_PORT)
                    )
                if await client.log_in() != Code.OK:
                    raise Gone  # noqa: TRY301 - like every other failure
                if (await client.open(heartbeat_s=2)).code == Code.OK:
                    await work(client)
            except (Gone, OSError, trio.TooSlowError):
                pass
            finally:
                client.drop()
            await trio.sleep(rng.uniform(0.05, 0.3))

    async def _publish(self, name: str, client: StreamClient) -> None:
        rng = self._clients.world.rng(f"chunks {name} {self._sent[name]}")
        await client.code(frames.Create, STREAM, {})
        await _must(client, frames.DeclarePublisher, 0, name, STREAM)
        while self._clients.publishing:
            self._sent[name] += rng.randint(1, 3)
            ids = range(self._confirmed[name] + 1, self._sent[name] + 1)
            contents = [bodies_of(name, number) for number in ids]
            entries = [entry(one[0]) if len(one) == 1 else batch(one) for one in contents]
            if rng.random() < 0.15:
                await client.write(publish_frame(0, ids, entries))
                return  # it doesn't wait for the confirm, so it sends these entries again
            await client.publish(0, ids, entries)
            self._confirmed[name] = ids[-1]
            await trio.sleep(rng.uniform(0.05, 0.4))

    async def _store(self, client: StreamClient) -> None:
        # Each offset has its own name, because an abandoned connection may store its offset late.
        while self._clients.publishing:
            await client.say(frames.StoreOffset, f"o{self._stored}", STREAM, self._stored)
            await _must(client, frames.QueryOffset, f"o{self._stored}", STREAM)
            self._stored += 1
            await trio.sleep(1.0)

    async def _check_stored(self, client: StreamClient) -> None:
        for offset in range(self._stored):
            response = await client.ask(frames.QueryOffset, f"o{offset}", STREAM)
            if response.code not in {Code.OK, Code.NO_OFFSET}:
                raise Gone
            if response.code != Code.OK or int.from_bytes(response.data) != offset:
                self.problems["a stored offset is lost"] = None

    async def _consume(self, name: str, client: StreamClient) -> None:
        spec = OffsetSpec(Start.OFFSET, len(self._seen) // 2)
        await _must(client, frames.Subscribe, 0, STREAM, spec, 10_000, _GROUP)
        try:
            while self._clients.consuming:
                while client.events:
                    match client.events.popleft():
                        case Update(correlation):
                            self._active[name] = 0
                            answer = correlation, Code.OK, OffsetSpec(Start.UNCHANGED)
                            await client.say(frames.ConsumerUpdateAnswer, *answer)
                        case Delivered() as chunk:
                            self._active[name] = self._note(chunk, self._active[name] or None)
                        case Lost():
                            return
                await client.say(frames.Heartbeat)
                await client.read()
        finally:
            self._active.pop(name, None)

    def _note(self, chunk: Delivered, expected: int | None) -> int:
        """Check a delivery, and return the next offset."""
        if expected not in {None, chunk.offset}:
            self.problems[f"a subscription got offset {chunk.offset} instead of {expected}"] = None
        for offset, body in enumerate(chunk.bodies, chunk.offset):
            if self._seen.setdefault(offset, body) != body:
                self.problems[f"readers saw different messages at offset {offset}"] = None
        return chunk.offset + len(chunk.bodies)

    # After the faults

    async def check_group(self) -> None:
        """Check that one member of the group is active, and has read what was confirmed."""
        count = sum(
            len(bodies_of(name, number + 1))
            for name, last in self._confirmed.items()
            for number in range(last)
        )

        def is_settled() -> bool:
            return len(self._active) == 1 and max(self._active.values()) >= count

        if count and not await until(is_settled, within_s=SETTLE_S):
            self.problems[f"{count} messages, but the active consumers are {self._active}"] = None

    async def check_stream(self) -> None:
        """Read the whole stream, and check it against what was confirmed."""
        found: list[list[bytes]] = []

        async def read_all(client: StreamClient) -> None:
            await self._check_stored(client)
            await _must(client, frames.Subscribe, 0, STREAM, OffsetSpec(Start.FIRST), 10_000, {})
            stats = await _must(client, frames.StreamStats, STREAM)
            last, bodies = int.from_bytes(stats[-8:], signed=True), list[bytes]()
            while len(bodies) <= last:
                chunk = await client.hear(Delivered)
                self._note(chunk, len(bodies))
                bodies += chunk.bodies
            found.append(bodies)

        if not self._confirmed.total():
            return
        with trio.move_on_after(SETTLE_S):
            await self._repeat("check", read_all, lambda: not found)
        if not found:
            self.problems["the stream of chunks can't be read"] = None
            return
        for name in PUBLISHERS:
            own = [body for body in found[0] if body.startswith(name.encode())]
            last = max(self._confirmed[name], int(own[-1].split()[1]) if own else 0)
            if own != [body for number in range(last) for body in bodies_of(name, number + 1)]:
                self.problems[f"messages of {name} are lost, repeated or reordered"] = None


async def _must(client: StreamClient, kind: type[frames.Request], *fields: Any) -> bytes:  # noqa: ANN401
    response = await client.ask(kind, *fields)
    if response.code != Code.OK:
        raise Gone
    return response.data
