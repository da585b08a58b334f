"""Finds, creates and deletes streams and super streams in one virtual host.

A super stream is a direct exchange that is bound to several streams, its partitions.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, cast

from leveret.actors import paced
from leveret.amqp import errors
from leveret.amqp.fields import Long, Value, encode_table
from leveret.broker import arguments
from leveret.broker.channels.operations.asking import error_of_refusal
from leveret.broker.channels.operations.naming import RESERVED
from leveret.broker.stream_arguments import STREAM, is_stream
from leveret.catalog.catalog import CatalogTimeout, ChangeRefused
from leveret.catalog.commands import (
    Bind,
    DeclareExchange,
    DeclareQueue,
    DeleteExchange,
    DeleteQueue,
)

from .frames import Code, Refused

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from leveret.broker.directory import Directory
    from leveret.catalog.commands import Command, Done
    from leveret.catalog.model import Queue

WITHIN_S: Final = 10.0
"""How long a request waits for a majority of the nodes."""
PARTITIONS_MAX: Final = 1_000
NAME_BYTES_MAX: Final = 255
ORDER: Final = "x-stream-partition-order"

_TEXTS: Final = ("max-age", "queue-leader-locator", "durability")
_NUMBERS: Final = (
    "max-length-bytes",
    "stream-max-segment-size-bytes",
    "initial-cluster-size",
    "stream-filter-size-bytes",
)


class Topology:
    """See the module. All methods raise `Refused` if they fail; none checks permissions."""

    def __init__(self, directory: Directory, vhost: str) -> None:
        self._directory = directory
        self._catalog = directory.catalog
        self._vhost = vhost

    def known(self, name: str) -> Queue | None:
        """Return a stream if this node knows it."""
        queue = self._catalog.model.queue(self._vhost, name)
        return queue if queue is not None and is_stream(queue) else None

    async def find(self, name: str) -> Queue:
        """Return a stream, even if it was just created on another node."""
        if self.known(name) is None:
            await self.catch_up()
        queue = self.known(name)
        if queue is None:
            raise Refused(Code.NO_STREAM, f"no stream '{name}' in vhost '{self._vhost}'")
        return queue

    async def catch_up(self) -> None:
        """Wait until this node knows all changes that were made before."""
        try:
            await self._catalog.barrier(WITHIN_S)
        except CatalogTimeout as error:
            raise Refused(Code.NOT_AVAILABLE, str(error)) from None

    async def create(self, name: str, given: Mapping[str, str]) -> None:
        """Create a stream. given: its arguments, without `x-`."""
        await self._declare(name, self._table(name, given))
        await self._catalog.known_everywhere()

    async def delete(self, name: str) -> None:
        """Delete a stream."""
        await self.catch_up()
        await self._change(DeleteQueue(self._vhost, name, (await self.find(name)).uid))
        await self._catalog.known_everywhere()

    async def partitions(self, name: str) -> list[str]:
        """Return the partitions of a super stream, in their order."""
        await self.catch_up()
        if self._catalog.model.exchange(self._vhost, name) is None:
            raise Refused(Code.NO_STREAM, f"no super stream '{name}' in vhost '{self._vhost}'")
        found = [
            (_order_of(binding.arguments), binding.destination)
            for binding in self._catalog.model.bindings_from(self._vhost, name)
            if binding.kind == "queue" and self.known(binding.destination)
        ]
        return list(dict.fromkeys(stream for _, stream in sorted(found)))

    async def route(self, name: str, routing_key: str) -> list[str]:
        """Return the partitions to which a super stream routes a key."""
        partitions = await self.partitions(name)
        routed = {queue.name for queue in self._directory.route(self._vhost, name, routing_key)}
        return [stream for stream in partitions if stream in routed]

    async def create_super_stream(
        self, name: str, partitions: Sequence[str], keys: Sequence[str], given: Mapping[str, str]
    ) -> None:
        """Create a super stream. If a part of it is refused, delete the other parts again."""
        _check_super_stream(name, partitions, keys)
        given = {"queue-leader-locator": "balanced", **given}
        tables = [self._table(one, given) async for one in paced(partitions)]
        await self.catch_up()
        model, vhost = self._catalog.model, self._vhost
        for partition in partitions:
            if model.queue(vhost, partition) is not None:
                raise Refused(Code.STREAM_EXISTS, f"queue '{partition}' already exists")
        marked = encode_table({"x-super-stream": True})
        exchange = DeclareExchange(vhost, name, "direct", True, False, False, marked)
        if (await self._change(exchange)).outcome != "created":
            raise Refused(Code.STREAM_EXISTS, f"exchange '{name}' already exists")
        undo: list[Command[Any]] = [DeleteExchange(vhost, name, False)]
        try:
            for order, (partition, key) in enumerate(zip(partitions, keys, strict=True)):
                queue = await self._declare(partition, tables[order])
                undo.append(DeleteQueue(vhost, partition, queue.uid))
                table = encode_table({ORDER: Long(order)})
                await self._change(Bind(vhost, name, "queue", partition, key, table))
            undo.clear()
        finally:
            for command in undo:
                self._catalog.submit(command, lambda _: None)
        await self._catalog.known_everywhere()

    async def delete_super_stream(self, name: str, partitions: Sequence[str]) -> None:
        """Delete a super stream. The exchange is last, so a second attempt finds what remains."""
        _check_name(name)
        for partition in partitions:
            if (queue := self.known(partition)) is not None:
                await self._change(DeleteQueue(self._vhost, partition, queue.uid))
        await self._change(DeleteExchange(self._vhost, name, False))
        await self._catalog.known_everywhere()

    def _table(self, name: str, given: Mapping[str, str]) -> dict[str, Value]:
        """Return the checked arguments of a new stream."""
        _check_name(name)
        table: dict[str, Value] = {"x-queue-type": STREAM}
        table |= {f"x-{key}": given[key].strip() for key in _TEXTS if key in given}
        for key in _NUMBERS:
            if key in given:
                table[f"x-{key}"] = _number(key, given[key])
        try:
            arguments.check_queue(
                table, name=name, vhost=self._vhost, durable=True, exclusive=False
            )
        except errors.AmqpError as error:
            raise Refused(Code.PRECONDITION_FAILED, error.reply_text) from None
        return table

    async def _declare(self, name: str, table: Mapping[str, Value]) -> Queue:
        node, boot = self._directory.node, self._directory.boot
        done = await self._change(
            DeclareQueue(self._vhost, name, True, False, False, encode_table(table), node, boot, 0)
        )
        queue = cast("Queue", done.entity)
        if done.outcome == "created":
            return queue
        current = arguments.decode_arguments(queue.arguments)
        try:
            arguments.check_same_arguments(
                "queue", name, self._vhost, wanted=table, current=current
            )
        except errors.AmqpError as error:
            raise Refused(Code.PRECONDITION_FAILED, error.reply_text) from None
        raise Refused(Code.STREAM_EXISTS, f"stream '{name}' already exists")

    async def _change(self, command: Command[Any]) -> Done[Any]:
        try:
            return await self._catalog.change(command, WITHIN_S)
        except CatalogTimeout as error:
            raise Refused(Code.NOT_AVAILABLE, str(error)) from None
        except ChangeRefused as error:
            if error.refusal.kind == "not_found":
                raise Refused(Code.NO_STREAM, str(error)) from None
            reason = error_of_refusal(error.refusal).reply_text
            raise Refused(Code.PRECONDITION_FAILED, reason) from None


def _order_of(encoded: bytes) -> int:
    order = arguments.decode_arguments(encoded).get(ORDER)
    return order if isinstance(order, int) else PARTITIONS_MAX


def _number(key: str, given: str) -> Long:
    with suppress(ValueError):
        if abs(int(given)) < 1 << 63:
            return Long(int(given))
    raise Refused(Code.PRECONDITION_FAILED, f"{key} must be a whole number, not {given[:40]!r}")


def _check_name(name: str) -> None:
    if not 0 < len(name.encode()) <= NAME_BYTES_MAX or name.startswith(RESERVED):
        raise Refused(
            Code.PRECONDITION_FAILED,
            f"a stream's name must have 1 to {NAME_BYTES_MAX} bytes, and must not start with "
            f"'{RESERVED}'",
        )
    if "\n" in name or "\r" in name:
        raise Refused(Code.PRECONDITION_FAILED, "a stream's name must not contain a line break")


def _check_super_stream(name: str, partitions: Sequence[str], keys: Sequence[str]) -> None:
    _check_name(name)
    problem = ""
    if not 0 < len(partitions) <= PARTITIONS_MAX:
        problem = f"a super stream must have 1 to {PARTITIONS_MAX} partitions"
    elif len(partitions) != len(keys):
        problem = "each partition needs exactly one binding key"
    elif len(set(partitions)) < len(partitions):
        problem = "two partitions have the same name"
    elif any(len(key.encode()) > NAME_BYTES_MAX for key in keys):
        problem = f"a binding key has more than {NAME_BYTES_MAX} bytes"
    if problem:
        raise Refused(Code.PRECONDITION_FAILED, problem)
