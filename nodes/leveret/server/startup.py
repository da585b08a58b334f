"""What a starting node waits for before it serves clients: a cluster, and its place in it."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final, TypeVar

import trio

from leveret.broker.passwords import hasher_for
from leveret.catalog import Catalog, CatalogTimeout, ChangeRefused
from leveret.catalog.commands import (
    AnyCommand,
    Bootstrap,
    DeleteUser,
    PutUser,
    Refusal,
    RegisterNode,
    RemoveNode,
    SetPermission,
    TellProgram,
)
from leveret.consensus import Replicas
from leveret.management.operations.changes import refused
from leveret.node.configuration.sections import AmqpSection, NodeConfig, is_any
from leveret.node.definitions.contents import (
    Definitions,
    DefinitionsError,
    Start,
    command_of,
    named,
)
from leveret.node.definitions.files import read_definitions
from leveret.node.definitions.merging import is_known, is_there, submit_all
from leveret.node.members.membership import Membership, MembershipError
from leveret.node.members.upgrades import program_of
from leveret.transport import Identity, NodeId
from leveret.transport.identity import Address

from .environment import Outside

T = TypeVar("T")

log = logging.getLogger(__name__)

GUEST: Final = "guest"
WAIT_LOG_S: Final = 5.0
"""How often a starting node says what it waits for."""
LOOK_S: Final = 0.05
"""How often it looks whether it has come."""
MERGE_MAX: Final = 500
"""Definitions under way to the log at once."""

Wanted = tuple[str, AnyCommand]
"""A definition's title, and what makes it so."""


async def unless_stopped(stop: trio.Event, work: Callable[[], Awaitable[T]]) -> T | None:
    """Do what a start has to wait for, and return its result; None if stopped before."""
    found: T | None = None
    async with trio.open_nursery() as nursery:

        async def give_up() -> None:
            await stop.wait()
            nursery.cancel_scope.cancel()

        nursery.start_soon(give_up)
        found = await work()
        nursery.cancel_scope.cancel()
    return found


async def register(
    config: NodeConfig, member: Membership, catalog: Catalog, me: Identity, outside: Outside
) -> deque[Wanted]:
    """Tell the cluster of this start, and fill its catalog if it is new.

    Return what some member does not know yet, for `merge_later`.

    Raises:
        MembershipError: the cluster has another number of shards than is configured here.
    """
    definitions = _definitions(config)
    start = Start(me.node, me.boot, outside.hash_password)
    wanted = await outside.in_thread(partial(_wanted, definitions, start))
    is_guest_replaced = _replaces_guest(wanted) and not outside.keeps_guest
    while True:
        try:
            await catalog.barrier(WAIT_LOG_S)
            if catalog.model.cluster is None:
                hasher = hasher_for(["administrator"], outside.hash_password)
                password = await outside.in_thread(
                    partial(hasher, b"guest", outside.secret_bytes(16))
                )
                await catalog.change(
                    Bootstrap(member.cluster, config.consensus.shards, GUEST, password),
                    WAIT_LOG_S,
                )
            _check_shards(config, catalog)
            # Only the nodes that a cluster begins with are unknown here. They register afterwards,
            # so a crash in between can't leave `guest` behind.
            if is_guest_replaced and catalog.model.node(member.node) is None:
                await catalog.change(DeleteUser(GUEST), WAIT_LOG_S)
            await catalog.change(
                RegisterNode(
                    member.node,
                    member.name,
                    client_urls(config.amqp, member.members[member.node]),
                    me.boot,
                    str(member.members[member.node]),
                    member.incarnation,
                ),
                WAIT_LOG_S,
            )
            program = program_of(me)
            if catalog.model.format > 1 and catalog.model.program(me.node) != program:
                await catalog.change(TellProgram(program), WAIT_LOG_S)
            later = deque(one for one in wanted if not is_known(catalog.model, one[1]))
            wanted = deque(one for one in wanted if one not in later)
            await _merge(catalog, wanted)
        except CatalogTimeout:
            log.warning("this node is waiting for a majority of the cluster's nodes")
        except ChangeRefused:
            if member.node not in catalog.model.removed_nodes:
                raise
            await trio.sleep_forever()  # removed in this moment: the start is about to be given up
        else:
            return later


async def forget_others(config: NodeConfig, member: Membership, catalog: Catalog) -> None:
    """Take all other nodes out of the catalog: this one starts with a back-up of the cluster.

    Raises:
        MembershipError: as `register`. It must be the only member of all groups, not of some.
    """
    is_known = False
    while not is_known:
        with suppress(CatalogTimeout):
            await catalog.barrier(WAIT_LOG_S)
            is_known = True
    _check_shards(config, catalog)
    for node in [one.id for one in catalog.model.nodes() if one.id != member.node]:
        while catalog.model.node(node) is not None:
            with suppress(CatalogTimeout):
                await catalog.change(RemoveNode(node), WAIT_LOG_S)


async def merge_later(catalog: Catalog, wanted: deque[Wanted]) -> None:
    """Have the catalog hold the rest of what is wanted, once all members know of such things."""
    while wanted:
        if all(is_known(catalog.model, command) for _, command in wanted):
            with suppress(CatalogTimeout):
                await _merge(catalog, wanted)
        else:
            await trio.sleep(LOOK_S)


def client_urls(amqp: AmqpSection, peer: Address) -> tuple[str, ...]:
    """Return the URLs at which clients reach a node that other nodes reach at `peer`.

    Where the configuration does not say, a node that listens on all its addresses is reached at
    the host that the other nodes use.
    """

    def reached(listen: Collection[Address]) -> list[Address]:
        return [Address(peer.host, at.port) if is_any(at.host) else at for at in listen]

    plain = amqp.advertise or reached(amqp.listen)
    secured = amqp.tls_advertise or reached(amqp.tls_listen)
    return (*(f"amqp://{address}" for address in plain), *(f"amqps://{at}" for at in secured))


def _replaces_guest(wanted: Collection[Wanted]) -> bool:
    """Return whether definitions have users of their own, and don't mention `guest`."""
    users = {command.name for _, command in wanted if isinstance(command, PutUser)}
    permitted = {command.user for _, command in wanted if isinstance(command, SetPermission)}
    return bool(users) and GUEST not in users | permitted


def _check_shards(config: NodeConfig, catalog: Catalog) -> None:
    cluster = catalog.model.cluster
    if cluster is not None and cluster.shards > config.consensus.shards:
        raise MembershipError(
            f"the setting consensus.shards must be at least {cluster.shards}, not "
            f"{config.consensus.shards}. A cluster cannot reduce its number of shards"
        )


def _definitions(config: NodeConfig) -> Definitions:
    path = config.node.definitions
    if path is None:
        return Definitions()
    definitions, left_out = read_definitions(path)
    if left_out:
        log.warning(
            "some definitions in the file were not imported, because Leveret does not support them",
            extra={"file": str(path), "what": named(left_out)},
        )
    return definitions


def _wanted(definitions: Definitions, start: Start) -> deque[Wanted]:
    """Return what is to be done for the definitions, but for mistakes, which are told."""
    wanted: deque[Wanted] = deque()
    mistakes = []
    for definition in definitions:
        try:
            wanted.append((definition.title, command_of(definition, start)))
        except DefinitionsError as error:
            mistakes.append(str(error))
    if mistakes:
        log.error(
            "some definitions were not imported, because they are invalid; correct them in the "
            "definitions file (setting node.definitions)",
            extra={"what": named(mistakes)},
        )
    return wanted


async def _merge(catalog: Catalog, wanted: deque[Wanted]) -> None:
    """Have the catalog hold what is wanted, from which it takes what was done.

    Raises:
        CatalogTimeout: no majority answered; the rest is still in `wanted`.
    """
    refusals = []
    while wanted:
        batch = list(islice(wanted, MERGE_MAX))
        missing = [one for one in batch if not is_there(catalog.model, one[1])]
        replies = await submit_all(catalog, [command for _, command in missing], WAIT_LOG_S)
        refusals += [
            f"{title}: {refused(reply)}"
            for (title, _), reply in zip(missing, replies, strict=True)
            if isinstance(reply, Refusal)
        ]
        for _ in batch:
            wanted.popleft()
    if refusals:
        log.error(
            "some definitions were not imported, because the cluster refused them; correct them "
            "in the definitions file (setting node.definitions)",
            extra={"what": named(refusals)},
        )


async def until_voters(replicas: Replicas, nodes: Collection[NodeId]) -> None:
    """Wait until `nodes` vote in all groups."""
    next_log_s = trio.current_time() + WAIT_LOG_S
    while not replicas.are_voters(nodes):
        if trio.current_time() >= next_log_s:
            next_log_s += WAIT_LOG_S
            log.info(
                "this node is waiting until it has received the cluster's data",
                extra={"until_voters": sorted(nodes)},
            )
        await trio.sleep(LOOK_S)
