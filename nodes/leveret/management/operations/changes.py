"""Changes of the catalog that an operator asks for, and reading it so that nothing is stale."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal, TypeVar

import msgspec
import trio

from leveret.catalog import CatalogTimeout
from leveret.catalog.catalog import ChangeRefused
from leveret.catalog.commands import Command, Done, Refusal
from leveret.catalog.model import Entity, Model
from leveret.node.definitions.merging import UNKNOWN, submit_all

from .controls import ControlError
from .parts import NodeParts

CHANGE_WITHIN_S: Final = 5.0
FRESH_WITHIN_S: Final = 5.0
KNOWN_WITHIN_S: Final = 2.0
LOOK_S: Final = 0.05

E = TypeVar("E", bound=Entity)


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """What a change did; `exists`: nothing, for it is so already."""

    outcome: Literal["created", "exists", "changed", "deleted"]


class New(Outcome, frozen=True, kw_only=True):
    """A change that made something, of which programs have always read `changed`."""


def changed(done: Done[Entity]) -> Outcome:
    """Return what is told of something that is there now, whether or not it was before."""
    return (New if done.outcome == "created" else Outcome)(outcome="changed")


async def change(parts: NodeParts, command: Command[E]) -> Done[E]:
    """Carry out a change; when it returns, all nodes in reach have it.

    Raises:
        ControlError: it was refused, or no majority answered in time.
    """
    await _until_known(parts, [command])
    if command.needs > parts.catalog.model.format:
        raise refused(UNKNOWN)
    try:
        done = await parts.catalog.change(command, CHANGE_WITHIN_S)
    except ChangeRefused as error:
        raise refused(error.refusal) from None
    except CatalogTimeout:
        raise _no_majority() from None
    await parts.catalog.known_everywhere()
    return done


async def change_all(
    parts: NodeParts, commands: Sequence[Command[Entity]]
) -> list[Done[Entity] | ControlError]:
    """Carry out changes in their order; return of each what it did, or why it was refused.

    Raises:
        ControlError: no majority answered all of them in time.
    """
    await _until_known(parts, commands)
    try:
        replies = await submit_all(parts.catalog, commands, CHANGE_WITHIN_S)
    except CatalogTimeout:
        raise _no_majority() from None
    await parts.catalog.known_everywhere()
    return [refused(reply) if isinstance(reply, Refusal) else reply for reply in replies]


async def _until_known(parts: NodeParts, commands: Sequence[Command[Entity]]) -> None:
    """Wait a moment for a new cluster, which agrees on its format right behind its start."""
    with trio.move_on_after(KNOWN_WITHIN_S):
        needed = max((command.needs for command in commands), default=0)
        while parts.catalog.model.format < needed:  # noqa: ASYNC110 - the catalog tells nobody of it
            await trio.sleep(LOOK_S)


async def fresh(parts: NodeParts) -> Model:
    """Return this node's catalog, once it holds all that was changed before the call.

    Raises:
        ControlError: no majority is there to say so.
    """
    try:
        await parts.catalog.barrier(FRESH_WITHIN_S)
    except CatalogTimeout:
        raise ControlError(
            "unavailable",
            f"this node could not reach a majority of the nodes within {FRESH_WITHIN_S:g} s, so "
            "its data may be outdated",
            remedy="look at `leveret ctl cluster status`",
        ) from None
    return parts.catalog.model


async def fresh_with(
    parts: NodeParts, *, user: str | None = None, vhost: str | None = None
) -> Model:
    """Return a fresh catalog that has this user and this virtual host; None: none is asked for.

    Raises:
        ControlError: it has not, or no majority is there to say so.
    """
    model = await fresh(parts)
    if user is not None and model.user(user) is None:
        raise no_user(user)
    if vhost is not None and model.vhost(vhost) is None:
        raise no_vhost(vhost)
    return model


def no_user(name: str) -> ControlError:
    """Return the error about a user that is not there."""
    return ControlError(
        "not_found", f'user "{name}" does not exist', remedy="see `leveret ctl list_users`"
    )


def no_vhost(name: str) -> ControlError:
    """Return the error about a virtual host that is not there."""
    return ControlError(
        "not_found", f'virtual host "{name}" does not exist', remedy="see `leveret ctl list_vhosts`"
    )


def _no_majority() -> ControlError:
    return ControlError(
        "timeout",
        f"no majority of the nodes answered within {CHANGE_WITHIN_S:g} s",
        remedy=(
            "the change may still take effect, so look at `leveret ctl cluster status` "
            "before you repeat it"
        ),
    )


def refused(refusal: Refusal) -> ControlError:
    """Return what an operator reads of a refusal."""
    match refusal.kind, refusal.subject:
        case "not_found", "user":
            return no_user(refusal.name)
        case "not_found", "vhost":
            return no_vhost(refusal.name)
        case "not_found", _:
            return ControlError(
                "not_found",
                f'no {refusal.subject} "{refusal.name}" in virtual host "{refusal.vhost}"',
            )
        case "not_allowed", "vhost":
            return ControlError(
                "refused",
                f'virtual host "{refusal.name}" is protected from deletion',
                remedy="see `leveret ctl disable_vhost_deletion_protection`",
            )
        case "limit", "queue":
            return ControlError(
                "refused",
                f'virtual host "{refusal.vhost}" has reached its limit of {refusal.limit} queues',
                remedy="delete queues, or raise the limit with `leveret ctl set_vhost_limits`",
            )
        case "version", _:
            return ControlError(
                "refused",
                "this is not possible yet, because a node of the cluster has an older version",
                remedy="upgrade that node; `leveret ctl cluster status` shows which one it is",
            )
        case "malformed", _:
            return ControlError(
                "refused", f"the value is too long, or is not valid text: {refusal.name}"
            )
    return ControlError(
        "refused",
        f"the cluster refused to change {refusal.subject} {refusal.name!r} ({refusal.kind})",
    )
