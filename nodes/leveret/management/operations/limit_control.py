"""Lists, sets, resets, pauses and resumes the limits that tasks have across all workers."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Annotated, Final

import msgspec

from leveret.actors import paced
from leveret.broker.task_limits import (
    SET_AT_MOST,
    SET_RATE,
    SETTER,
    Setter,
    put_command,
    resume_command,
)
from leveret.catalog.commands import ClearParameter, Command
from leveret.catalog.model import Entity
from leveret.extensions.task_limits import LimitStatus, Numbers, Pause, read_rate
from leveret.jobs.limits.changes import (
    change_limit,
    find_limit,
    may_use_limit,
    pause_limit,
)
from leveret.node.operations.catalog_access import read_catalog_requiring
from leveret.node.operations.errors import OperationError
from leveret.node.operations.table import current_origin
from leveret.task_protocol.keys import key_forms, short_key

from .access_rules import VHOST_CONTENTS_ACCESS
from .context import NodeContext
from .operation import CommandTarget, Option, VhostArgument, operation
from .rows import format_utc_time

SUBJECT: Final = "Limits of tasks"
ENDPOINT: Final = "/api/task-limits/{vhost}/{name}"
PERMITS_MAX: Final = 100_000
"""The highest `at_most`, and the highest rate of calls per second. Each permit is a message."""
KEYS_SHOWN: Final = 3

KeyOption = Annotated[str | None, Option("Only the calls with this value of limit_by.")]


class TaskLimit(msgspec.Struct, frozen=True):
    """A limit as operators see it.

    numbers: those in force.
    declared: those of the code.
    set_ms: when a number was last set, or 0 if the limit follows its code.
    """

    vhost: str
    name: str
    numbers: Numbers
    declared: Numbers
    has_keys: bool
    set_by: str
    set_ms: int
    pauses: tuple[Pause, ...]
    may_change: bool


class Resumed(msgspec.Struct, frozen=True):
    """How many pauses have ended, and those that are left."""

    ended: int
    pauses: tuple[Pause, ...]


@operation(access=VHOST_CONTENTS_ACCESS, http=("GET /api/task-limits/{vhost}", f"GET {ENDPOINT}"))
async def list_task_limits(context: NodeContext, vhost: VhostArgument) -> list[TaskLimit]:
    """List the limits of tasks and workflows, with their numbers and pauses."""
    await read_catalog_requiring(context, vhost=vhost)
    statuses = context.services.task_limits.of(vhost).statuses
    return [
        await _row(context, vhost, statuses[name])
        async for name in paced(sorted(statuses))
        if await may_use_limit(context, vhost, name, "read")
    ]


@operation(access=VHOST_CONTENTS_ACCESS, http=f"POST {ENDPOINT}/set")
async def set_task_limit(
    context: NodeContext,
    vhost: VhostArgument,
    name: str,
    at_most: Annotated[
        int | None, Option("How many calls may run at once.", value_range=(1, None))
    ] = None,
    rate: Annotated[str | None, Option("The new cluster_rate_limit, such as 100/m.")] = None,
    if_set_ms: int | None = None,
) -> TaskLimit:
    """Change a limit's numbers until it is reset, also after a deployment.

    Examples:
      leveret ctl set_task_limit api --at-most 12
    """
    code = (await find_limit(context, vhost, name)).declared
    commands: list[Command[Entity]] = []
    if at_most is not None:
        if not code.at_most:
            raise _lacks(name, "at_most")
        if not 1 <= at_most <= PERMITS_MAX:
            raise OperationError("refused", f"at_most must be between 1 and {PERMITS_MAX:,}")
        commands.append(put_command(vhost, SET_AT_MOST, name, at_most))
    if rate is not None:
        _check_rate(name, rate, code)
        numbers = Numbers(rate=rate, has_cost=code.has_cost)
        commands.append(put_command(vhost, SET_RATE, name, numbers))
    if not commands:
        raise OperationError("refused", "no number was given", remedy="pass at_most or a rate")
    before = _check_setter(context, vhost, name, if_set_ms)
    origin = current_origin.get()
    # The time also tells two changes apart, so it must differ from the one before.
    setter = Setter(origin.user if origin else "", max(context.clock.now_ms(), before.at_ms + 1))
    commands.append(put_command(vhost, SETTER, name, setter))
    return await _change(context, vhost, name, commands)


@operation(access=VHOST_CONTENTS_ACCESS, http=f"POST {ENDPOINT}/reset")
async def reset_task_limit(
    context: NodeContext, vhost: VhostArgument, name: str, if_set_ms: int | None = None
) -> TaskLimit:
    """Give a limit the numbers of its code again."""
    await find_limit(context, vhost, name)
    _check_setter(context, vhost, name, if_set_ms)
    commands = [ClearParameter(vhost, one, name) for one in (SET_AT_MOST, SET_RATE, SETTER)]
    return await _change(context, vhost, name, commands)


@operation(access=VHOST_CONTENTS_ACCESS, http=f"POST {ENDPOINT}/pause")
async def pause_task_limit(
    context: NodeContext, vhost: VhostArgument, name: str, seconds: float, key: KeyOption = None
) -> TaskLimit:
    """Let no call of a limit start for some seconds. A longer pause stays in force.

    Examples:
      leveret ctl pause_task_limit api 600 --key acme
    """
    return await _row(context, vhost, await pause_limit(context, vhost, name, seconds, key))


@operation(access=VHOST_CONTENTS_ACCESS, http=f"POST {ENDPOINT}/resume")
async def resume_task_limit(
    context: NodeContext,
    vhost: VhostArgument,
    name: str,
    key: KeyOption = None,
    only: list[Pause] | None = None,
) -> Resumed:
    """End all pauses of a limit, or that of one key."""
    status = await find_limit(context, vhost, name, key)
    now_ms = context.clock.now_ms()
    ended = [one for one in status.pauses if key is None or _has_key(one, key)]
    if only is not None:
        shown_ms = {one.key: one.until_ms for one in only}
        ended = [one for one in ended if one.until_ms <= shown_ms.get(one.key, 0)]
    commands = [resume_command(vhost, name, one) for one in ended]
    limit = await _change(context, vhost, name, commands)
    return Resumed(len({one.key for one in ended if one.until_ms > now_ms}), limit.pauses)


def _has_key(pause: Pause, key: str) -> bool:
    return pause.key is not None and not key_forms(pause.key).isdisjoint(key_forms(key))


def _check_setter(context: NodeContext, vhost: str, name: str, seen_ms: int | None) -> Setter:
    """Return the last change of a limit's numbers, unless the user has seen another."""
    setter = context.services.task_limits.of(vhost).setters.get(name, Setter())
    if seen_ms not in {None, setter.at_ms}:
        raise OperationError(
            "refused",
            f"somebody has changed the limit {name} meanwhile",
            remedy="look at its new numbers, and try again",
        )
    return setter


def _lacks(name: str, option: str) -> OperationError:
    return OperationError(
        "refused", f"the limit {name} has no {option}", remedy="add that to its code first"
    )


def _check_rate(name: str, text: str, code: Numbers) -> None:
    if not code.rate:
        raise _lacks(name, "cluster_rate_limit")
    try:
        rate = read_rate(text)
    except ValueError as error:
        raise OperationError("refused", str(error)) from None
    if rate.amount < 1 / 1000:
        raise OperationError("refused", "this rate is too low", remedy="pause the limit instead")
    if rate.per_second > PERMITS_MAX and not code.has_cost:
        raise OperationError("refused", f"a rate has at most {PERMITS_MAX:,} calls per second")


async def _change(
    context: NodeContext, vhost: str, name: str, commands: Sequence[Command[Entity]]
) -> TaskLimit:
    return await _row(context, vhost, await change_limit(context, vhost, name, commands))


async def _row(context: NodeContext, vhost: str, status: LimitStatus) -> TaskLimit:
    now_ms = context.clock.now_ms()
    setter = context.services.task_limits.of(vhost).setters.get(status.name, Setter())
    # Simultaneous pauses of one key are all stored, but only the longest matters.
    longest = {one.key: one for one in sorted(status.pauses, key=attrgetter("until_ms"))}
    return TaskLimit(
        vhost,
        status.name,
        status.numbers,
        status.declared,
        status.has_keys,
        set_by=setter.user,
        set_ms=setter.at_ms,
        pauses=tuple(one for one in longest.values() if one.until_ms > now_ms),
        may_change=await may_use_limit(context, vhost, status.name, "configure"),
    )


def _describe(numbers: Numbers) -> str:
    at_most = f"{numbers.at_most} at once" if numbers.at_most else ""
    rate = f"a cost of {numbers.rate}" if numbers.has_cost else numbers.rate
    return ", ".join(filter(None, (at_most, rate)))


def _describe_pauses(pauses: Sequence[Pause]) -> str:
    parts = [f"paused until {format_utc_time(one.until_ms)}" for one in pauses if one.key is None]
    if keys := [one.key for one in pauses if one.key is not None]:
        rest = f" and {len(keys) - KEYS_SHOWN} more" if len(keys) > KEYS_SHOWN else ""
        parts.append(f"paused for {', '.join(keys[:KEYS_SHOWN])}{rest}")
    return "; ".join(parts) or "active"


@list_task_limits.command()
def _print_limits(target: CommandTarget, reply: list[TaskLimit]) -> None:
    rows = [
        {
            **msgspec.to_builtins(one),
            "in_force": _describe(one.numbers),
            "in_code": _describe(one.declared),
            "state": _describe_pauses(one.pauses),
        }
        for one in reply
    ]
    target.print_table(rows, ("name", "in_force", "in_code", "set_by", "state"))


@set_task_limit.command()
@reset_task_limit.command()
def _print_numbers(target: CommandTarget, reply: TaskLimit) -> None:
    source = "until it is reset" if reply.set_ms else "as its code says"
    target.print_result(
        reply, f"the limit {reply.name} allows {_describe(reply.numbers)}, {source}"
    )


@pause_task_limit.command()
def _print_pause(target: CommandTarget, reply: TaskLimit, key: str | None) -> None:
    subject = f"the limit {reply.name}" if key is None else f"the key {key}"
    stored = key and short_key(key)
    ends = [format_utc_time(one.until_ms) for one in reply.pauses if one.key == stored]
    state = f"is paused until {ends[0]}" if ends else "has no pause of its own"
    target.print_result(reply, f"{subject} {state}")


@resume_task_limit.command()
def _print_resumed(target: CommandTarget, reply: Resumed, name: str) -> None:
    state = _describe_pauses(reply.pauses)
    target.print_result(reply, f"pauses ended: {reply.ended}. The limit {name} is {state}")
