"""The life of one message, from the events that all nodes have recorded."""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import compress
from typing import Annotated, Final, NamedTuple

import msgspec
import trio

from leveret.broker.access import ResourceKind, ResourceRefused, Right
from leveret.broker.tracing.archive import PageKey, groups_in
from leveret.broker.tracing.marks import read_mark
from leveret.management.operations.cluster_wide import ask_each
from leveret.management.operations.controls import OWNER, Asker, ControlError, current_asker
from leveret.management.operations.operation import Option, Terminal, operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.rights import InVirtualHosts, has_tag
from leveret.transport import NodeId

from .steps import Step, in_order, is_about, is_outcome, parent_of, run_of, step_of, summary

SUBJECT: Final = "Messages"

STEPS_MAX: Final = 500
"""If there are more steps, a timeline has the newest ones."""
TASKS_MAX: Final = 50
"""Tasks that are looked up by their ids, after another value has led to them."""
ID_MAX: Final = 255
SCAN_S: Final = 3.0
"""How long a node looks through its events."""
TURN_S: Final = 0.002
"""How long it does so before other tasks get a turn."""

_UUID: Final = re.compile(r"[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}")
_NUMBER: Final = re.compile(r"[0-9]{1,18}")


class Timeline(msgspec.Struct, frozen=True, kw_only=True):
    """What happened to the messages with an id, the oldest step first."""

    summary: str = ""
    """How it ended, or where the message is now; empty if there are no steps."""
    steps: list[Step]
    is_cut: bool = False
    """There may be older steps, but the timeline is too long or the search took too long."""
    forgotten_ms: int = 0
    """Events up to this time may have been dropped to make room; 0 if none were."""
    silent: list[str] = []
    """Nodes that didn't answer. Other nodes have copies of their events."""


class _ReadableSteps(InVirtualHosts):
    """Users see other clients only as monitors. `trace` itself selects the readable steps."""

    def seen(self, parts: NodeParts, asker: Asker, answer: object) -> object:
        assert isinstance(answer, Timeline)
        if has_tag(asker, "monitoring"):
            return answer
        steps = [
            step if step.user in {asker.user, ""} else _replace(step, user="", client="")
            for step in answer.steps
        ]
        return _replace(answer, steps=steps)


_replace: Final = msgspec.structs.replace


class _View(NamedTuple):
    """What one search may look at. Nothing else may affect its answer, not even `is_cut`.

    user: None for the node's owner. vhost: None for all that the user has.
    """

    parts: NodeParts
    user: str | None
    vhost: str | None

    def has_vhost(self, vhost: str) -> bool:
        model = self.parts.catalog.model
        is_permitted = self.user is None or model.permission(self.user, vhost) is not None
        return is_permitted and self.vhost in {None, vhost}

    def has_queue(self, vhost: str, queue: str) -> bool:
        """Whether a queue may be read. True for no queue at all, which `readable` decides."""
        return self.has_vhost(vhost) and (not queue or self._may(vhost, "queue", queue, "read"))

    def readable(self, steps: Sequence[Step]) -> list[Step]:
        """Return the steps in queues that the user may read, or at exchanges it may write to."""
        is_seen = [
            self.has_queue(step.vhost, step.queue)
            and (bool(step.queue) or self._may(step.vhost, "exchange", step.exchange, "write"))
            for step in steps
        ]
        ids = {(step.vhost, step.id) for step in compress(steps, is_seen)}
        return [
            step
            for step, is_own in zip(steps, is_seen, strict=True)
            # A state that is in no queue belongs to those who see its task.
            if is_own or (step.state and not step.queue and (step.vhost, step.id) in ids)
        ]

    def _may(self, vhost: str, kind: ResourceKind, name: str, right: Right) -> bool:
        try:
            if self.user is not None:
                self.parts.access.check(self.user, vhost, kind, name, right)
        except ResourceRefused:
            return False
        return True


@operation(right=_ReadableSteps(), http="GET /api/trace/{value}")
async def trace(
    parts: NodeParts,
    value: str,
    vhost: Annotated[
        str | None, Option("Look only in this virtual host.", ("-p", "--vhost"), metavar="VHOST")
    ] = None,
) -> Timeline:
    """Show what happened to a task or a message.

    VALUE is a task id, a workflow's id, a message id, a correlation id, or the value of a header.
    Tasks and dead letters are always recorded. Other messages are recorded if a policy with the
    key `trace` applies to their queue.

    Examples:
      leveret ctl trace 0193f6a2-7c1e-7b55-9d3a-5f0c2e8a41b7
      leveret ctl trace -p shop order-1017 --json
    """
    if not parts.directory.recorder.is_on:
        raise ControlError(
            "refused",
            "tracing is off on this node, because `tracing.memory_bytes` is 0",
            remedy="to turn tracing on, set it to a size such as 16MiB, and restart the node",
        )
    values = _spellings(value)
    asker = current_asker.get()
    view = _View(parts, None if asker is OWNER else asker.user, vhost)
    found, silent = await _collect(view, values, since_ms=0, finds_children=True)
    steps = view.readable([step for one in found for step in one.steps])
    # Deliveries and results of a task are recorded by its id, and by no other value.
    tasks = {step.id: step.is_child for step in steps if step.task and step.id not in values}
    if tasks:
        ids, since_ms = list(tasks)[:TASKS_MAX], min(step.at_ms for step in steps) - 60_000
        more, _ = await _collect(view, ids, since_ms=since_ms, finds_children=False)
        found += more
        for step in (step for one in more for step in one.steps):
            if not tasks.get(step.id):
                steps.append(step)
            elif step.state in {"SUCCESS", "FAILURE", "REVOKED"} or step.kind == "dead_lettered":
                steps.append(_replace(step, is_child=True))
    steps = in_order(view.readable(steps))
    return Timeline(
        summary=summary(steps),
        steps=steps[-STEPS_MAX:],
        is_cut=len(steps) > STEPS_MAX or len(tasks) > TASKS_MAX or any(one.is_cut for one in found),
        forgotten_ms=max((one.forgotten_ms for one in found), default=0),
        silent=silent,
    )


def _spellings(value: str) -> list[str]:
    """Return what somebody may mean who pasted an id, perhaps with spaces or quotes."""
    bare = value.strip("\ufeff \t\r\n\xa0").strip("\"'`<>[]")
    if not bare or len(value) > ID_MAX:
        raise ControlError(
            "refused", f"the ID that you search for must have 1 to {ID_MAX} characters"
        )
    return sorted({value, bare, bare.lower() if _UUID.fullmatch(bare) else bare})


async def _collect(
    view: _View, values: list[str], since_ms: int, *, finds_children: bool
) -> tuple[list[Timeline], list[str]]:
    asked = {
        "values": values,
        "vhost": view.vhost,
        "since_ms": since_ms,
        "finds_children": finds_children,
    }

    async def without_user(node: NodeId) -> Timeline:  # older versions return all steps
        return await view.parts.admin.ask(node, trace_here, within_s=SCAN_S + 1, **asked)

    found, silent = await ask_each(
        view.parts, trace_here, within_s=SCAN_S + 1, as_before=without_user, user=view.user, **asked
    )
    return list(found.values()), silent


@operation(name="node trace")
async def trace_here(
    parts: NodeParts,
    values: list[str],
    vhost: str | None,
    since_ms: int,
    *,
    finds_children: bool,
    user: str | None = None,
) -> Timeline:
    """Return the steps for which this node has events, its own or copies."""
    parts.directory.recorder.flush()
    archive, view = parts.directory.recorder.archive, _View(parts, user, vhost)
    needles = _needles(values)
    steps: list[Step] = []
    began_s = turn_s = trio.current_time()
    visible = set(filter(view.has_vhost, set(archive.vhosts.values())))
    # The pages of other virtual hosts come last: only those of older versions can have a match.
    pages = [
        (archive.vhosts[key] in visible, page.last_ms, key, page)
        for key, page in archive.pages.items()
        if page.last_ms >= since_ms
    ]
    is_cut = False
    for is_visible, _, key, page in sorted(pages, reverse=True):
        if len(steps) > STEPS_MAX or trio.current_time() > began_s + SCAN_S:
            is_cut = is_visible
            break
        try:
            octets = bytes(page.octets())
        except zlib.error:
            continue  # another node's copy, in a form that this version doesn't know
        there = [needle for needle in needles if needle in octets]
        if there:
            steps += _steps(view, key, octets, there, values, finds_children=finds_children)
        if trio.current_time() > turn_s + TURN_S:
            await trio.lowlevel.checkpoint()
            turn_s = trio.current_time()
    forgotten = (at_ms for name, at_ms in archive.forgotten_ms.items() if view.has_vhost(name))
    return Timeline(steps=steps, is_cut=is_cut, forgotten_ms=max(forgotten, default=0))


def _needles(values: Sequence[str]) -> list[bytes]:
    """Return bytes of which a mark must contain some if it has one of the values."""
    numbers = [int(value) for value in values if _NUMBER.fullmatch(value)]
    return [
        *(value.encode("utf-8", "replace") for value in values),
        *(number.to_bytes((number.bit_length() + 7) // 8 or 1) for number in numbers),
    ]


def _steps(
    view: _View,
    key: PageKey,
    octets: bytes,
    needles: Sequence[bytes],
    values: Sequence[str],
    *,
    finds_children: bool,
) -> Iterator[Step]:
    node = view.parts.catalog.model.node(key.node)
    name = f"node {key.node}" if node is None else node.name
    for group in groups_in(octets):
        if not view.has_queue(group.vhost, group.queue):
            continue
        is_history = run_of(group.queue) in values
        for position, mark in enumerate(group.marks):
            if not is_history and not any(map(mark.__contains__, needles)):
                continue
            marked = read_mark(mark)
            is_own = is_about(marked, values) or (is_history and not is_outcome(marked))
            if is_own or (finds_children and (is_history or parent_of(marked) in values)):
                step = step_of(group, marked, name, is_child=not is_own)
                if step is not None:
                    yield _replace(step, serial=(key.node, key.began_ms, group.serial, position))


@trace.command()
def _print_timeline(target: Terminal, reply: Timeline, value: str) -> None:
    target.print_lines(reply, _timeline_lines(reply, value))
    target.warn_of(reply.silent, "the timeline shows only what the other nodes have recorded")


def _timeline_lines(timeline: Timeline, value: str) -> Iterator[str]:
    if timeline.is_cut:
        yield "Older steps may be missing, because the search was cut short."
    for step in timeline.steps:
        child = f"  [{step.id}] " if step.is_child else ""
        by = ", ".join(filter(None, (step.user, step.client, step.node)))
        yield f"{_local_time(step.at_ms)}  {child}{step.text} ({by})"
    if timeline.steps:
        yield timeline.summary
        return
    yield f'Nothing is recorded about "{value}". Tasks and dead letters are always recorded.'
    if timeline.forgotten_ms:
        yield f"Events before {_local_time(timeline.forgotten_ms)} were dropped to make room."
    yield "To trace other messages: leveret ctl set_operator_policy trace QUEUE '{\"trace\": 100}'"


def _local_time(at_ms: int) -> str:
    return (
        datetime.fromtimestamp(at_ms / 1000, UTC).astimezone().isoformat(" ", "milliseconds")[:23]
    )
