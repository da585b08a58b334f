"""Publishers, consumers and operators that use AMQP 1.0 in a simulated cluster.

They record the same history as the clients of AMQP 0-9-1, so the same checkers judge it. Frames
and session windows are small, so that most messages need several transfers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from itertools import count
from random import Random
from typing import Any, Final, TypeVar

import trio

from chaos.history import Deliver, MessageId, Operation, Outcome, Publish, body_of, id_of
from chaos.simulation.client import Gone
from chaos.simulation.workload import CONFIRM_S, ONE_CONSUMER, ROUTES, SIZES, Clients, Route
from chaos.simulation.world import AMQP_PORT
from leveret.protocols.amqp10 import performatives as p
from leveret.protocols.amqp10.codec import EMPTY_FRAME, FRAME_MIN, frame_of
from leveret.protocols.amqp10.management import ADDRESS
from leveret.protocols.amqp10.messages import PROPERTIES, VALUE, section, sections
from leveret.protocols.amqp10.states import Heading
from leveret.protocols.amqp10.values import Described, Symbol, decode

C = TypeVar("C", bound=p.Composite)

BEAT_S: Final = 0.5
WINDOW: Final = 16
"""How many transfers a node may send before it hears from the client."""
PART_BYTES: Final = 1_000
_HEADER, _APPLICATION, _DATA = 0x70, 0x74, 0x75
_OUTCOMES: Final[dict[type, str]] = {p.Accepted: "ok", p.Released: "returned", p.Rejected: "nack"}
_METHODS: Final = {"declare": "PUT", "delete": "DELETE", "look": "GET"}


class Client:
    """A connection with one session. Every method raises `Gone` when the connection has ended."""

    def __init__(self) -> None:
        self._socket = trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_STREAM)
        self._data = self._payload = b""
        self._heard: deque[tuple[p.Composite, dict[int, Any]]] = deque()
        self._heard_s = self._said_s = trio.current_time()
        self._frames_in = self._frames_out = self._window_end = 0
        self._room = 0
        """How many transfers the node's session window still takes."""
        self._sent = 0
        self._limit = 0
        """How many messages the node has given credit for, since the start."""

    @property
    def may_send(self) -> bool:
        """Whether the link has credit, and the session has room for the largest message."""
        return self._sent < self._limit and self._room > max(SIZES) // PART_BYTES + 1

    async def open(self, address: str) -> None:
        """Connect, log in, and begin the session."""
        await self._socket.connect((address, AMQP_PORT))
        login = p.SaslInit(Symbol("PLAIN"), b"\0guest\0guest")
        await self._write(Heading.SASL.value + frame_of(0, login, is_sasl=True))
        await self.expect(p.SaslOutcome)
        await self._write(Heading.AMQP.value)
        await self.say(p.Open("simulation", max_frame_size=FRAME_MIN, idle_time_out=2_000))
        await self.say(p.Begin(None, 0, WINDOW, WINDOW))
        await self.expect(p.Begin)

    def close(self) -> None:
        """Close the socket without a word."""
        self._socket.close()

    async def say(self, said: p.Composite) -> None:
        """Send a frame."""
        await self._write(frame_of(0, said))

    async def flow(self, handle: int | None = None, received: int = 0, credit: int = 0) -> None:
        """Open the session window, and give credit to the link with this handle."""
        self._window_end = self._frames_in + WINDOW
        said = p.Flow(self._frames_in, WINDOW, self._frames_out, WINDOW)
        if handle is not None:
            said.handle, said.delivery_count, said.link_credit = handle, received, credit
        await self.say(said)

    async def send(self, payload: bytes, *, settled: bool = False) -> int:
        """Send a message on the link with handle 0, and return its delivery id."""
        number, self._sent = self._sent, self._sent + 1
        for start in range(0, len(payload), PART_BYTES):
            more = start + PART_BYTES < len(payload)
            said = p.Transfer(0, number, b"%d" % number, 0, settled, more)
            self._frames_out, self._room = self._frames_out + 1, self._room - 1
            await self._write(frame_of(0, said, payload[start : start + PART_BYTES]))
        return number

    async def expect(self, kind: type[C]) -> tuple[C, dict[int, Any]]:
        """Skip frames until one of this kind arrives."""
        until_s = trio.current_time() + CONFIRM_S
        while heard := await self.next(until_s):
            if isinstance(heard[0], kind):
                return heard[0], heard[1]
        raise Gone(f"no {kind.__name__} in time")

    async def next(self, until_s: float) -> tuple[p.Composite, dict[int, Any]] | None:
        """Return the next frame or whole message, with its sections; None if the time is up."""
        while not self._heard:
            now_s = trio.current_time()
            if now_s >= until_s:
                return None
            if now_s - self._heard_s > CONFIRM_S:
                raise Gone("silence")
            if self._frames_in and self._frames_in == self._window_end:
                await self.flow()
            elif now_s - self._said_s >= BEAT_S:
                await self._write(EMPTY_FRAME)
            with trio.move_on_at(min(until_s, now_s + BEAT_S)):
                self._take(await self._socket.recv(1 << 16))
        heard = self._heard.popleft()
        if isinstance(heard[0], p.Detach | p.End | p.Close):
            raise Gone(repr(heard[0]))
        return heard

    def _take(self, data: bytes) -> None:
        if not data:
            raise Gone("closed by the broker")
        self._data, self._heard_s = self._data + data, trio.current_time()
        while len(self._data) >= len(EMPTY_FRAME):
            is_heading = self._data.startswith(b"AMQP")
            size = len(EMPTY_FRAME) if is_heading else int.from_bytes(self._data[:4])
            if len(self._data) < size:
                return
            frame, self._data = self._data[len(EMPTY_FRAME) : size], self._data[size:]
            if frame:
                assert size <= FRAME_MIN, "a frame is larger than the client allows"
                said, end = p.read(frame, 0)
                self._note(said, frame[end:])

    def _note(self, said: p.Composite, payload: bytes) -> None:
        found = {}
        if isinstance(said, p.Transfer):
            self._frames_in += 1
            assert self._frames_in <= self._window_end, "a transfer is beyond the session window"
            self._payload += payload
            if said.more:
                return
            whole, self._payload = self._payload, b""
            found = {code: decode(whole, start)[0] for code, _, start, _ in sections(whole)}
        elif isinstance(said, p.Flow):
            self._room = (said.next_incoming_id or 0) + said.incoming_window - self._frames_out
            if said.handle == 0:
                self._limit = (said.delivery_count or 0) + (said.link_credit or 0)
        self._heard.append((said, found))

    async def _write(self, data: bytes) -> None:
        self._said_s = trio.current_time()
        with trio.fail_after(CONFIRM_S):
            while data:
                data = data[await self._socket.send(data) :]


class Amqp10Clients(Clients):
    """The clients of a run. Only the set-up and the final checks use AMQP 0-9-1."""

    async def _repeat(
        self, rng: Random, work: Callable[[Client], Awaitable[None]], goes_on: Callable[[], bool]
    ) -> None:
        """Do `work` in one connection after the other."""
        while goes_on():
            with self.elsewhere():
                client = Client()
            with closing(client), suppress(Gone, OSError, trio.TooSlowError):
                with trio.fail_after(CONFIRM_S):
                    await client.open(self.world.hosts[rng.choice(self.world.nodes)].address)
                await work(client)
                await client.say(p.Close())
                await client.expect(p.Close)
            await self._listen_pause(rng)

    async def publish_forever(
        self, name: str, rate: float, routes: Sequence[Route] = ROUTES
    ) -> None:
        """Publish on a link without a target, so that each message names its destination."""
        rng, epochs = self.world.rng(name), count(1)

        async def publish(client: Client) -> None:
            epoch, numbers, unsettled = next(epochs), count(1), dict[int, MessageId]()
            await client.say(_sender(None))
            await client.expect(p.Flow)
            until_s = trio.current_time() + rng.uniform(0.5, 5.0)
            while self.publishing and trio.current_time() < until_s:
                for _ in range(rng.choice((1, 1, 2, 5, 12))):
                    if client.may_send:
                        id_ = MessageId(name, epoch, next(numbers))
                        message = self._message(id_, rng.choice(routes), rng.choice(SIZES))
                        unsettled[await client.send(message)] = id_
                await self._hear_outcomes(client, unsettled, rng.expovariate(rate))
            if unsettled and rng.random() < 0.8:
                await self._hear_outcomes(client, unsettled, 1.0)

        await self._repeat(rng, publish, lambda: self.publishing)

    def _message(self, id_: MessageId, route: Route, size: int) -> bytes:
        exchange, key, queues = route
        self.history.add(Publish(trio.current_time(), id_, queues))
        to = f"/exchanges/{exchange}" if exchange else f"/queues/{key}"
        return (
            section(PROPERTIES, [None, None, to])
            + section(_APPLICATION, {"number": id_.number})
            + section(_DATA, body_of(self.run, id_, queues, size))
        )

    async def _hear_outcomes(
        self, client: Client, unsettled: dict[int, MessageId], for_s: float
    ) -> None:
        until_s = trio.current_time() + for_s
        while heard := await client.next(until_s):
            if isinstance(said := heard[0], p.Disposition):
                for number in range(said.first, (said.last or said.first) + 1):
                    outcome = _OUTCOMES[type(said.state)]
                    self.history.add(Outcome(trio.current_time(), unsettled.pop(number), outcome))

    async def consume_forever(self, name: str, queue: str) -> None:
        """Consume on one link after the other. Each link resumes what the last one left."""
        rng, sessions = self.world.rng(name), count(1)
        unsettled: dict[object, object] = {}

        async def consume(client: Client) -> None:
            session, window = f"{name}.{next(sessions)}", rng.choice((1, 5, 20, 50))
            # A filter changes the order, which is checked across the sessions of some queues.
            is_filtered = queue not in ONE_CONSUMER and not self.is_draining and rng.random() < 0.4
            source = p.Source(f"/queues/{queue}")
            if is_filtered:
                even = Described(Symbol("amqp:sql-filter"), "number % 2 = 0")
                source.filter = {Symbol("sql-filter"): even}
            await client.say(p.Attach(name, 0, role=True, source=source, unsettled=unsettled))
            await client.expect(p.Attach)
            unsettled.clear()
            until_s = trio.current_time() + rng.uniform(0.5, 6.0)
            received = limit = 0
            while self.consuming and (
                not (is_filtered or unsettled)
                if self.is_draining
                else trio.current_time() < until_s
            ):
                if received == limit:
                    limit += window
                    await client.flow(0, received, window)
                heard = await client.next(trio.current_time() + 0.2)
                if heard is None or not isinstance(said := heard[0], p.Transfer):
                    continue
                received += 1
                assert not is_filtered or heard[1][_APPLICATION]["number"] % 2 == 0, "no match"
                state = self._process(session, queue, heard[1], rng)
                if not self.is_draining and rng.random() < 0.1:
                    unsettled[said.delivery_tag] = state.described()
                else:
                    await client.say(p.Disposition(True, said.delivery_id or 0, None, True, state))
            if unsettled or rng.random() < 0.5:
                raise Gone("it left without a word")

        await self._repeat(rng, consume, lambda: self.consuming)

    def _process(
        self, session: str, queue: str, message: dict[int, Any], rng: Random
    ) -> p.Composite:
        """Return the outcome of a message. Only an accepted message counts as delivered."""
        if not self.is_draining and rng.random() < 0.1:
            note: dict[object, object] = {Symbol("x-opt-by"): session}
            return rng.choice((p.Released(), p.Modified(True, False, note)))
        id_, is_first = id_of(self.run, queue, message[_DATA]), message[_HEADER][3]
        self.history.add(Deliver(trio.current_time(), queue, session, not is_first, id_, 0))
        return p.Accepted()

    async def operate_forever(self, name: str, objects: tuple[str, ...]) -> None:
        """Declare, look at and delete queues through the management node."""
        rng = self.world.rng(name)

        async def operate(client: Client) -> None:
            sender = _sender(ADDRESS)
            paired: dict[str, object] = {Symbol("paired"): True}
            sender.properties = paired
            await client.say(sender)
            await client.say(p.Attach("", 1, True, source=p.Source(ADDRESS), properties=paired))
            await client.flow(1, 0, 1_000)
            await client.expect(p.Flow)
            until_s = trio.current_time() + rng.uniform(1.0, 5.0)
            while self.publishing and trio.current_time() < until_s:
                kind = rng.choice(("declare", "delete", "look", "look"))
                await self._request(client, name, kind, rng.choice(objects))
                await trio.sleep(min(rng.expovariate(4), 1.0))

        await self._repeat(rng, operate, lambda: self.publishing)

    async def _request(self, client: Client, who: str, kind: str, name: str) -> None:
        began, ended, result = trio.current_time(), float("inf"), "unknown"
        request = section(PROPERTIES, [0, None, f"/queues/{name}", _METHODS[kind]])
        try:
            await client.send(request + section(VALUE, {}), settled=True)
            status = (await client.expect(p.Transfer))[1][PROPERTIES][3]
            if status in {"200", "201"} or (kind, status) == ("look", "404"):
                ended, result = trio.current_time(), "missing" if status == "404" else "ok"
        finally:
            self.history.add(Operation(began, ended, who, kind, name, result))


def _sender(address: str | None) -> p.Attach:
    return p.Attach("", 0, False, target=p.Target(address), initial_delivery_count=0)
