"""The steps of a timeline: which recorded events concern an id, and how they are worded. Pure."""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import msgspec

from leveret.broker.tracing.archive import Group
from leveret.broker.tracing.marks import OUTCOMES, Marked
from leveret.histories import records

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
    records.START: "was started",
    records.SIGNAL: "got a signal",
    records.CANCEL: "was asked to cancel",
    records.RESTART: "restarted",
    records.PAUSED: "was paused",
    records.RESUMED: "was resumed",
    records.ENDED: "ended",
}
_OUTCOMES: Final = {records.DONE: "SUCCESS", records.FAILED: "FAILURE", records.TRIED: "RETRY"}
"""The records in which a workflow hears from a task or a child workflow."""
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
    is_call = marked.task_id or marked.type == records.START
    return marked.text("parent_id") or (run_of(marked.reply_to) if is_call else "")


def run_of(queue: str) -> str:
    """Return the id of the workflow's run whose history a queue holds; empty for other queues."""
    return records.split(queue)[1] if records.is_history(queue) else ""


def is_outcome(marked: Marked) -> bool:
    """Whether a record in a workflow's history is the result of a task or a child workflow."""
    return marked.type in _OUTCOMES and bool(marked.correlation_id) and not marked.text("place")


def is_about(marked: Marked, values: Collection[str]) -> bool:
    """Whether one of a message's ids, or the value of one of its headers, is among `values`."""
    own = marked.task_id, marked.message_id, marked.correlation_id
    others = (marked.text(name) for name in marked.headers if name not in {"parent_id", "root_id"})
    return any(one in values for one in (*own, *others))


def step_of(group: Group, marked: Marked, node: str, *, is_child: bool) -> Step | None:
    """Return an event as a step; None if it would only be noise in a timeline."""
    kind: str = group.kind
    state, id_ = "", marked.task_id or marked.message_id or marked.correlation_id
    task = marked.text("task") or marked.text("told-task")
    if group.queue.startswith(records.PREFIX) and "at_ms" in marked.headers:
        # The workflow's own page has its whole history.
        if kind != "published" or not records.is_history(group.queue):
            return None
        if is_outcome(marked):
            kind, state, id_ = "state", _OUTCOMES[marked.type], marked.correlation_id
            text = _state_text("The step", marked, state)
        elif marked.type in _WORKFLOW:
            task, id_ = records.split(group.queue)
            state = marked.text("name") if marked.type == records.ENDED else ""
            kind, words = "workflow", _STATES.get(state) or _WORKFLOW[marked.type]
            text = f"The workflow {task} {words}"
        else:
            return None
    elif marked.state is not None and (kind == "published" or OUTCOMES in group.details):
        kind, state = "state", marked.state.partition(" ")[0]
        text = _state_text(f"The task {task}", marked, state)
    elif marked.state is not None and kind not in {"refused", "unroutable"}:
        return None
    elif is_child and kind == "published" and not _attempt(marked) and group.client:
        kind, text = "called", f"Called the task {task}"
    else:
        text = _text(group, marked)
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
        id=id_,
        task=task,
        state=state,
        parent_id=parent_of(marked),
        is_child=is_child,
    )


def _attempt(marked: Marked) -> int:
    retries = marked.headers.get("retries")
    return int(retries) if marked.task_id and isinstance(retries, int) else 0


def _state_text(subject: str, marked: Marked, state: str) -> str:
    exception = (marked.state or "").partition(" ")[2]
    words = _STATES.get(state, f"reported the state {state or 'that it has'}")
    text = f"{subject} {words}"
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
                return f"Processed and removed from {queue}; the processor published nothing"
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
        if step.kind in {"published", "moved", "workflow"}:
            break  # it may run again
    if last.kind in {"published", "requeued", "returned", "timed_out"}:
        what = "a dead letter" if last.text.startswith("Arrived") else "waiting"
        return f'It is {what} in "{last.queue}".'
    if last.kind in {"delivered", "redelivered"} and not last.text.endswith("without an ack"):
        return f'A consumer got it from "{last.queue}", and has not acknowledged it yet.'
    return f"{last.text}."
