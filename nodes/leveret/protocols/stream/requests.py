"""Answers the requests that concern streams, and not a connection's publishers or subscriptions."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from leveret.actors import paced
from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import SHORTSTR_MAX
from leveret.broker.queues.replicated import machine, stream_commands
from leveret.broker.queues.replicated.stream_commands import Facts
from leveret.consensus import Unknown

from . import codec, frames
from .codec import i64, listed, mapped, text, u16, u32, u64
from .frames import Code, Refused
from .reading import resolve
from .topology import WITHIN_S, Topology

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.broker.access import ResourceKind, Right
    from leveret.broker.clients.rights import Rights
    from leveret.catalog.model import Queue
    from leveret.transport import Address

    from .hub import Hub

ELECTION_WITHIN_S: Final = 2.0
"""How long `Metadata` waits for a leader, so that clients rarely notice an election."""
NO_LEADER: Final = 0xFFFF


class Requests:
    """Serves one connection. The methods raise `Refused` if a request fails."""

    def __init__(self, hub: Hub, rights: Rights, vhost: str, *, host: str, is_tls: bool) -> None:
        """host: the address of this node to which the client has connected."""
        self._hub = hub
        self._rights = rights
        self._host = host
        self._is_tls = is_tls
        self.topology = Topology(hub.directory, vhost)

    def address(self, node: int) -> Address | None:
        """Return where this client can reach a node."""
        return self._hub.address(node, is_tls=self._is_tls, host=self._host)

    def check(self, name: str, *rights: Right, kind: ResourceKind = "queue") -> None:
        """Refuse the request unless the user has at least one of the rights."""
        reason = ""
        for right in rights:
            try:
                self._rights.check(kind, name[: SHORTSTR_MAX + 1], right)  # no name is longer
            except AmqpError as error:
                reason = error.reply_text
            else:
                return
        raise Refused(Code.ACCESS_REFUSED, reason)

    async def find(self, name: str, *rights: Right) -> Queue:
        """Return a stream that is available, and on which the user has one of the rights."""
        self.check(name, *rights)
        queue = await self.topology.find(name)
        if not self._hub.is_available(queue):
            raise _no_leader(queue)
        return queue

    async def find_replica(self, name: str) -> Queue:
        """Return a stream for reading, once this node has all messages that were confirmed."""
        queue = await self.find(name, "read")
        shard, is_current = self._hub.shard_of(queue), trio.Event()
        shard.barrier(is_current.set)
        with trio.move_on_after(WITHIN_S):
            await is_current.wait()
        if not is_current.is_set():
            raise _no_leader(queue)
        if shard.is_visited:
            raise Refused(Code.NOT_AVAILABLE, f"this node has no replica of stream '{name}'")
        return queue

    async def answer(self, request: frames.Request) -> bytes:
        """Return the response to a request."""
        if isinstance(request, frames.Metadata):
            fields = await self._metadata(request.streams)
            return codec.frame(frames.RESPONSE | request.KEY, u32(request.correlation), fields)
        return codec.response(request, Code.OK, await self._result(request))

    async def _result(self, request: frames.Request) -> bytes:
        topology = self.topology
        match request:
            case frames.Create():
                self.check(request.stream, "configure")
                await topology.create(request.stream, request.arguments)
            case frames.Delete():
                self.check(request.stream, "configure")
                await topology.delete(request.stream)
            case frames.QueryPublisherSequence():
                queue = await self.find(request.stream, "write", "read")
                return u64((await self._query(queue, request.reference)).publishing_id or 0)
            case frames.QueryOffset():
                queue = await self.find(request.stream, "read")
                offset = (await self._query(queue, request.reference)).stored_offset
                if offset is None:
                    raise Refused(
                        Code.NO_OFFSET, "the stream has no stored offset for this consumer name"
                    )
                return u64(offset)
            case frames.StreamStats():
                facts = await self._query(await self.find(request.stream, "read"), "")
                last = dict.fromkeys(
                    ("last_chunk_id", "committed_chunk_id"), facts.last_chunk_offset
                )
                return mapped({"first_chunk_id": facts.first_offset, **last}, i64)
            case frames.ResolveOffsetSpec():
                queue = await self.find_replica(request.stream)
                state = self._hub.shard_of(queue).state(queue.uid)
                return u16(frames.Start.OFFSET) + u64(resolve(state, request.spec) - 1)
            case frames.Route():
                self.check(request.super_stream, "write", kind="exchange")
                return listed(
                    map(text, await topology.route(request.super_stream, request.routing_key))
                )
            case frames.Partitions():
                self.check(request.super_stream, "write", "read", kind="exchange")
                return listed(map(text, await topology.partitions(request.super_stream)))
            case frames.CreateSuperStream(_, name, partitions, keys, arguments):
                await self._check_super_stream(name, partitions)
                await topology.create_super_stream(name, partitions, keys, arguments)
            case frames.DeleteSuperStream(_, name):
                await self._check_super_stream(name, ())
                partitions = await topology.partitions(name)
                await self._check_super_stream(name, partitions)
                await topology.delete_super_stream(name, partitions)
            case _:
                raise Refused(Code.PRECONDITION_FAILED, "the connection is already open")
        return b""

    async def _check_super_stream(self, name: str, partitions: Sequence[str]) -> None:
        self.check(name, "configure", kind="exchange")
        self.check(name, "read", kind="exchange")
        async for partition in paced(partitions):
            self.check(partition, "configure")
            self.check(partition, "write")

    async def _query(self, queue: Queue, reference: str) -> Facts:
        """Ask through the log: the reply then includes all that this connection has sent before."""
        command = stream_commands.command(stream_commands.QUERY, queue.uid, reference)
        sender, receiver = trio.open_memory_channel[object](1)
        with trio.move_on_after(WITHIN_S):
            reply: object = Unknown.REPLY
            while reply is Unknown.REPLY:
                self._hub.shard_of(queue).submit(command, sender.send_nowait)
                reply = await receiver.receive()
            if reply == machine.GONE:
                raise Refused(Code.NO_STREAM, f"stream '{queue.name}' was deleted")
            assert isinstance(reply, tuple)
            return Facts(*reply)
        raise _no_leader(queue)

    async def _metadata(self, names: Sequence[str]) -> bytes:
        is_current = True
        if not all(map(self.topology.known, names)):
            is_current = False
            with suppress(Refused):
                await self.topology.catch_up()
                is_current = True
        with trio.move_on_after(ELECTION_WITHIN_S):
            for queue in filter(None, map(self.topology.known, names)):
                while not self._hub.has_leader(queue):  # noqa: ASYNC110 - rare and short
                    await trio.sleep(0.05)
        # Some clients use a node's reference as an index into the list of nodes.
        references: dict[Address, int] = {}
        streams = []
        async for name in paced(names):
            code, nodes = self._nodes_of(name, is_current=is_current)
            found = [references.setdefault(address, len(references)) for address in nodes]
            leader, *replicas = found or [NO_LEADER]
            streams.append(text(name) + u16(code) + u16(leader) + listed(map(u16, replicas)))
        brokers = (u16(number) + text(at.host) + u32(at.port) for at, number in references.items())
        return listed(brokers) + listed(streams)

    def _nodes_of(self, name: str, *, is_current: bool) -> tuple[Code, list[Address]]:
        """Return where publishers should connect, followed by the other replicas."""
        try:
            self.check(name, "read", "write", "configure")
        except Refused as error:
            return error.code, []
        queue = self.topology.known(name)
        if queue is None:
            return Code.NO_STREAM if is_current else Code.NOT_AVAILABLE, []
        shard = self._hub.shard_of(queue)
        if shard.leader is None or not self._hub.has_leader(queue):
            return Code.NOT_AVAILABLE, []
        # Every node can take publishers, so a replica stands in for a leader that has no port.
        nodes = dict.fromkeys(filter(None, map(self.address, (shard.leader, *shard.replicas))))
        return (Code.OK if nodes else Code.NOT_AVAILABLE), list(nodes)


def _no_leader(queue: Queue) -> Refused:
    return Refused(
        Code.NOT_AVAILABLE, f"this node cannot reach the leader of stream '{queue.name}'"
    )
