"""Runs operations on other nodes, using the control socket's format over the peer links.

This lets an operator talk to any node, which forwards the request if necessary (for example, to a
group's leader). Links are authenticated, and every member has an operator's full rights.
"""

from __future__ import annotations

import itertools
import logging
from typing import Final, Protocol, TypeVar, cast

import outcome
import trio

from leveret.transport import NodeId, Peers

from .table import (
    SUPERUSER,
    OperationError,
    OperationTable,
    decode_reply,
    encode_error,
    encode_request,
)

R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)

log = logging.getLogger(__name__)

PEER_CHANNEL: Final = "admin"
CONCURRENT_REQUESTS_MAX: Final = 64
"""The maximum number of requests from other nodes that may run at once. Further requests are
refused."""
SLOW_NODE_TIMEOUT_S: Final = 0.5


class RemoteOperation(Protocol[R_co]):
    """The name and reply type of an operation, which is all that a remote caller needs."""

    @property
    def name(self) -> str:
        """The operation's name in requests."""

    @property
    def reply(self) -> type[R_co]:
        """The type of the operation's reply."""


class _PendingRequest:
    """A request that another node has not answered yet."""

    def __init__(self, node: NodeId) -> None:
        self.node = node
        self.replied = trio.Event()
        self.reply: outcome.Outcome[bytes] | None = None

    def complete(self, reply: outcome.Outcome[bytes]) -> None:
        self.reply = reply
        self.replied.set()


class ClusterRpc:
    """Runs operations on any node of the cluster, and serves other nodes' requests."""

    def __init__(self, node: NodeId, links: Peers, operations: OperationTable) -> None:
        self.node = node
        self._links = links
        self._operations = operations
        self._request_ids = itertools.count(1)
        self._pending_requests: dict[int, _PendingRequest] = {}
        self._incoming_requests: tuple[
            trio.MemorySendChannel[tuple[NodeId, int, bytes]],
            trio.MemoryReceiveChannel[tuple[NodeId, int, bytes]],
        ] = trio.open_memory_channel(CONCURRENT_REQUESTS_MAX)
        self._running_request_count = 0
        links.on_message(PEER_CHANNEL, self._on_message)
        links.on_down(self._on_link_down)

    @property
    def connected_peers(self) -> list[NodeId]:
        """The IDs of the connected peers, sorted."""
        return sorted(self._links.up_nodes)

    def survey_timeout_s(self, node: NodeId, timeout_s: float) -> float:
        """Return how long a question to all nodes waits for `node`: briefly, if that is slow."""
        if node not in self._links.slow_nodes:
            return timeout_s
        can_answer = self._links.delivery_leases.round_trip_s(node) < SLOW_NODE_TIMEOUT_S
        return min(timeout_s, SLOW_NODE_TIMEOUT_S) if can_answer else 0

    async def run(self) -> None:
        """Serve requests from other nodes, until cancelled."""
        async with trio.open_nursery() as nursery:
            async for sender, request_id, request in self._incoming_requests[1]:
                if self._running_request_count >= CONCURRENT_REQUESTS_MAX:
                    error = OperationError(
                        "unavailable",
                        f"node {self.node} is busy with too many requests of other nodes; try "
                        "again later",
                    )
                    self._links.send(
                        sender, PEER_CHANNEL, ("answer", request_id, encode_error(error))
                    )
                else:
                    self._running_request_count += 1
                    nursery.start_soon(self._handle_request, sender, request_id, request)

    async def call(
        self,
        node: NodeId,
        remote_operation: RemoteOperation[R],
        /,
        *,
        timeout_s: float,
        **arguments: object,
    ) -> R:
        """Run an operation on `node`, and return its reply.

        Raises:
            OperationError: the node is unreachable, timed out, or replied with an error.
        """
        if node == self.node:  # skip encoding and decoding, as replies can be large
            return cast(
                "R", await self._operations.invoke(SUPERUSER, remote_operation.name, arguments)
            )
        reply = await self._send_request(
            node, encode_request(remote_operation.name, arguments), timeout_s
        )
        return decode_reply(reply, remote_operation.reply)

    async def _send_request(self, node: NodeId, request: bytes, timeout_s: float) -> bytes:
        request_id, pending = next(self._request_ids), _PendingRequest(node)
        self._pending_requests[request_id] = pending
        try:
            if not self._links.send(node, PEER_CHANNEL, ("ask", request_id, request)):
                raise _unreachable_error(node)
            with trio.move_on_after(timeout_s):
                await pending.replied.wait()
        finally:
            del self._pending_requests[request_id]
        if pending.reply is None:
            raise OperationError(
                "timeout",
                f"node {node} did not answer within {timeout_s:g} s; check that it is running",
            )
        return pending.reply.unwrap()

    def _on_message(self, sender: NodeId, payload: object) -> None:
        match payload:
            case ("ask", int(request_id), bytes(request)):
                try:
                    self._incoming_requests[0].send_nowait((sender, request_id, request))
                except trio.WouldBlock:
                    log.warning(
                        "ignored a request from another node, because that node sent too many "
                        "requests at the same time",
                        extra={"peer": sender},
                    )
            case ("answer", int(request_id), bytes(reply)):
                pending = self._pending_requests.get(request_id)
                if pending is not None and pending.node == sender:
                    pending.complete(outcome.Value(reply))
            case _:
                log.warning(
                    "ignored a message from another node, because it is malformed; please "
                    "report this",
                    extra={"peer": sender},
                )

    def _on_link_down(self, node: NodeId) -> None:
        for pending in self._pending_requests.values():
            if pending.node == node and pending.reply is None:
                pending.complete(outcome.Error(_unreachable_error(node)))

    async def _handle_request(self, sender: NodeId, request_id: int, request: bytes) -> None:
        try:
            reply = await self._operations.handle_line(request)
            self._links.send(sender, PEER_CHANNEL, ("answer", request_id, reply))
        finally:
            self._running_request_count -= 1


def _unreachable_error(node: NodeId) -> OperationError:
    return OperationError(
        "unavailable",
        f"node {node} cannot be reached",
        remedy="check that it is running, and that the nodes can reach each other",
    )
