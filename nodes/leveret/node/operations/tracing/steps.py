"""The steps of a timeline: which recorded events concern an id, and how they are worded. Pure."""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import msgspec

from leveret.broker.tracing.archive import Group
from leveret.broker.tracing.marks import OUTCOMES, Marked

_REASONS: Final = {
    "rejected": "a consumer rejected it",
    "expired": "it expired",
    "maxlen": "the queue was full",
    "delivery_limit": "consumers returned it too often",
}
_STATES: Final = {
    "PENDING": "is waiting",
    "STARTED": "started",
    "SUCCESS": "succeeded",
    "FAILURE": "failed",
    "RETRY": "asked for a retry",
    "REVOKED": "was revoked",
}
_FINAL: Final = frozenset({"SUCCESS", "FAILURE", "REVOKED"})
_WORKFLOW: Final = {
    "start": "The workflow was started",
    "signal": "The workflow got a signal",
    "cancel": "The workflow was cancelled",
    "paused": "The workflow was paused",
    "ended": "The workflow ended",
}
_RANKS: Final = {"published": 0, "delivered": 1, "redelivered": 1, "state": 2, "called": 2}
"""What comes first if two nodes record something in the same millisecond."""


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """One thing that happened to a message.

    kind: a `Kind` of the recorder, or `state` for a task's result, `workflow` for a record of a
    workflow, or `called` for a task that the wanted task or workflow called.
    """

    at_ms: int
    kind: str
    text: str
    vhost: str
    queue: str
    exchange: str = ""
    """Only if the message reached no queue."""
    node: str
    user: str
    client: str
    id: str
    """The task id of the message, or else its message id or correlation id."""
    task: str = ""
    state: str = ""
    parent_id: str = ""
    """The task or workflow that called this task."""
    is_child: bool = False
    """The step concerns a task that the wanted one called."""
    serial: tuple[int, int, int, int] = (0, 0, 0, 0)
    """Node, page, group and message: two copies of an event have the same."""


def parent_of(marked: Marked) -> str:
    """Return the id of the task or workflow that called a task; empty if none did."""
    return marked.text("parent_id") or (_run_of(marked.reply_to) if marked.task_id else "")


def _run_of(history: str) -> str:
    return history.partition("/")[2] if history.startswith("workflow.") else ""


def is_about(marked: Marked, values: Collection[str]) -> bool:
    """Whether one of a message's ids, or the value of one of its headers, is among `values`."""
    own = marked.task_id, marked.message_id, marked.correlation_id
    others = (marked.text(name) for name in marked.headers if name not in {"parent_id", "root_id"})
    return any(one in values for one in (*own, *others, _run_of(marked.text("x-workflow-run"))))


def step_of(group: Group, marked: Marked, node: str, *, is_child: bool) -> Step | None:
    """Return an event as a step; None if it would only be noise in a timeline."""
    kind: str = group.kind
    state = ""
    workflow = marked.text("x-workflow")
    if workflow and kind == "published":
        if workflow not in _WORKFLOW or group.queue != marked.text("x-workflow-run"):
            return None
        kind, text = "workflow", _WORKFLOW[workflow]
    elif marked.state is not None and (kind == "published" or OUTCOMES in group.details):
        kind, (state, _, exception) = "state", marked.state.partition(" ")
        text = _state_text(marked, state, exception)
    elif workflow or (marked.state is not None and kind not in {"refused", "unroutable"}):
        return None
    elif is_child and kind == "published" and not _attempt(marked) and group.client:
        kind, text = "called", f"Called the task {marked.text('task')}"
    else:
        text = _text(group, marked)
    run = _run_of(marked.text("x-workflow-run"))
    return Step(
        at_ms=group.at_ms,
        kind=kind,
        text=text,
        vhost=group.vhost,
        queue=group.queue,
        exchange=group.details[0] if kind == "unroutable" else "",
        node=node,
        user=group.user,
        client=group.client,
        id=marked.task_id or run or marked.message_id or marked.correlation_id,
        task=marked.text("task") or marked.text("told-task"),
        state=state,
        parent_id=parent_of(marked),
        is_child=is_child,
    )


def _attempt(marked: Marked) -> int:
    retries = marked.headers.get("retries")
    return int(retries) if marked.task_id and isinstance(retries, int) else 0


def _state_text(marked: Marked, state: str, exception: str) -> str:
    words = _STATES.get(state, f"reported the state {state or 'that it has'}")
    text = f"The task {marked.text('told-task')} {words}"
    if exception not in {"", "Retry"}:
        text += f" with {exception}" if state == "FAILURE" else f" ({exception})"
    if worker := marked.text("told-worker"):
        text += f" on {worker}"
    if isinstance(seconds := marked.headers.get("told-runtime"), float):
        text += f" after {seconds:.1f} s" if seconds >= 1 else f" after {seconds * 1e3:.0f} ms"
    return text


def _text(group: Group, marked: Marked) -> str:
    queue = f'"{group.queue}"'
    first, second, third = (*group.details, "", "", "")[:3]
    match group.kind:
        case "published":
            text = f"Published to {queue}"
            if not group.client and "x-death" in marked.headers:
                text = f"Arrived in {queue} as a dead letter"
            elif _attempt(marked):
                text = f"Published to {queue} for retry {_attempt(marked)}"
            if first:
                text += f' with the key "{second}", through {third or f"the exchange {first!r}"}'
            delay_ms = marked.headers.get("x-delay")
            if isinstance(delay_ms, int) and delay_ms > 0:
                text += f"; delayed for {delay_ms / 1000:g} s"
            return text
        case "refused":
            return f"Refused by {queue}, because the queue was full or its node was down"
        case "unroutable":
            what = "Its result reached no queue" if marked.state is not None else "Reached no queue"
            if not first:
                return f'{what}, because there was no queue "{second}"'
            return f'{what}, because the exchange "{first}" had no route for the key "{second}"'
        case "delivered" | "redelivered":
            again = " again" if group.kind == "redelivered" else ""
            to = f' to the consumer "{first}"' if first else ""
            return f"Delivered{again} from {queue}{to}{', without an ack' if second else ''}"
        case "acknowledged":
            return f"Acknowledged, and removed from {queue}"
        case "processed":
            if first == "0":
                return f"Processed without a new message, and removed from {queue}"
            to = f'the queue "{second[1:]}"' if second[:1] == " " else f'the exchange "{second}"'
            return f"Processed into {first} new message{'' if first == '1' else 's'} for {to}"
        case "requeued":
            return f"Requeued in {queue} by its consumer"
        case "returned":
            return f"Returned to {queue}, because the consumer's channel closed without an ack"
        case "timed_out":
            return f"Returned to {queue}, because the consumer held it for too long"
        case "rejected":
            return f"Rejected by its consumer, and removed from {queue}"
        case "dead_lettered":
            to = f'the exchange "{second}"' if second else "the default exchange"
            return f"Dead-lettered from {queue} to {to}, because {_REASONS.get(first, first)}"
        case "dropped":
            return f"Dropped from {queue}, because {_REASONS.get(first, first)}"
        case "purged":
            return f"Deleted, because {queue} was purged"
        case "deleted":
            return f"Deleted from {queue} by an operator"
        case "moved":
            return f'Moved from {queue} to "{first}" by an operator'
    return f"{group.kind} in {queue}"  # a later version recorded it


def in_order(steps: Iterable[Step]) -> list[Step]:
    """Return each step once, by time. The steps that one node recorded keep their order."""
    by_node: dict[int, dict[tuple[int, ...], Step]] = {}
    for step in steps:
        by_node.setdefault(step.serial[0], {}).setdefault(step.serial, step)
    each = (
        sorted(own.values(), key=lambda step: (step.at_ms, step.serial[2:]))
        for _, own in sorted(by_node.items())
    )
    return list(heapq.merge(*each, key=lambda step: (step.at_ms, _RANKS.get(step.kind, 3))))


def summary(steps: Sequence[Step]) -> str:
    """Return in one sentence how the last of the wanted messages ended, or where it is."""
    own = [step for step in steps if not step.is_child] or steps
    if not own:
        return ""
    last = own[-1]
    for step in reversed(own):
        if step.id == last.id and step.state in _FINAL:
            return f"{step.text}."
        if step.kind in {"published", "moved"}:
            break  # it may run again
    if last.kind in {"published", "requeued", "returned", "timed_out"}:
        what = "a dead letter" if last.text.startswith("Arrived") else "waiting"
        return f'It is {what} in "{last.queue}".'
    if last.kind in {"delivered", "redelivered"} and not last.text.endswith("without an ack"):
        return f'A consumer got it from "{last.queue}", and has not acknowledged it yet.'
    return f"{last.text}."
