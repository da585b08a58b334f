"""The queues of a workflow, and the messages in them.

Each run has a queue with its history, and each workflow has a queue of wake-ups, which its workers
consume. A record from outside the run (its start, a signal, a task's result) is published once,
and the broker stores it in both queues. So the record is its own wake-up.
"""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import blake2b
from typing import Final
from uuid import UUID

from leveret.amqp import Properties
from leveret.amqp.fields import Value

PREFIX: Final = "workflow."
NAME_BYTES_MAX: Final = 255
"""Of a queue's name, which contains the workflow's name and the run's ID."""

# Records from outside.
START: Final = "start"
SIGNAL: Final = "signal"
"""A signal that has `reply_to` is an update."""
CANCEL: Final = "cancel"
FORCED: Final = "forced"
"""The name of a cancel that doesn't wait for calls to end."""
WATCH: Final = "watch"
"""Somebody waits for the run's result, until `due_ms`."""
QUERY: Final = "query"
RETRY: Final = "retry"
TRIED: Final = "tried"
"""A task has failed, and will be retried."""

# Records about a step. The worker of the run writes them, except for the outcomes of tasks and
# child workflows. A function costs one record, its outcome.
BEGUN: Final = "begun"
SENT: Final = "sent"
"""The broker has the step's task, child workflow or timer."""
DONE: Final = "done"
FAILED: Final = "failed"
CLOSED: Final = "closed"
"""A signal or a cancellation has ended the step. Only the timeline needs this record."""

# Other records of the run's worker.
VERSION: Final = "version"
RESTART: Final = "restart"
PAUSED: Final = "paused"
RESUMED: Final = "resumed"
ENDED: Final = "ended"
MARK: Final = "mark"
"""A worker has taken the run. It removes its mark when it leaves, unless it dies."""

# Wake-ups that are not records.
TIMER: Final = "timer"
RECHECK: Final = "recheck"
"""Try whether the code fits a paused run again."""
RESUME: Final = "resume"
EXPIRE: Final = "expire"

# States of a run.
IS_RUNNING: Final = "RUNNING"
IS_PAUSED: Final = "PAUSED"
FAILURE: Final = "FAILURE"
SUCCESS: Final = "SUCCESS"
LISTED: Final = (IS_PAUSED, FAILURE, SUCCESS)

_TEXTS: Final = ("run", "place", "name", "step", "epoch", "traceparent")
_NUMBERS: Final = ("at_ms", "after", "due_ms", "tries")


@dataclass(eq=False, slots=True)
class Record:
    """One message of a history, or a wake-up. Only the body needs the app's serializer."""

    kind: str
    id: str = ""
    """Records from outside have one, so that a repetition is recognized."""
    run: str = ""
    """In a wake-up: the queue with the run's history."""
    at_ms: int = 0
    place: str = ""
    name: str = ""
    step: str = ""
    """The kind of step: function, task, workflow, sleep, signal or answer."""
    epoch: str = ""
    """Changes with each restart and retry of the run, so that late records are ignored."""
    traceparent: str = ""
    """In a start: the OpenTelemetry span in which the run was started."""
    after: int = 0
    """The number of the record that led to this step."""
    due_ms: int = 0
    tries: int = 0
    """How often a worker has looked in vain for the record of this wake-up."""
    reply_to: str | None = None
    request: str | None = None
    """The ID of the request, or the key of the step, that this record answers."""
    content_type: str | None = None
    body: bytes = b""
    number: int = 0
    """Its position in the history; it isn't stored."""

    @classmethod
    def of(cls, properties: Properties, body: bytes) -> Record:
        """Read a message. Anybody may have published it, so wrong headers are skipped."""
        record = cls(
            properties.type or "",
            properties.message_id or "",
            reply_to=properties.reply_to,
            request=properties.correlation_id,
            content_type=properties.content_type,
            body=body,
        )
        for name, value in (properties.headers or {}).items():
            if isinstance(value, str) and name in _TEXTS:
                setattr(record, name, value)
            elif isinstance(value, int) and name in _NUMBERS:
                setattr(record, name, int(value))
        return record

    def properties(self, now_ms: int, **more: Value) -> Properties:
        """Return the properties of its message, with `more` headers."""
        headers = {name: value for name in _TEXTS + _NUMBERS if (value := getattr(self, name))}
        return Properties(
            content_type=self.content_type,
            headers={"at_ms": now_ms, **headers, **more},
            delivery_mode=2,
            correlation_id=self.request,
            reply_to=self.reply_to,
            message_id=self.id or None,
            type=self.kind,
        )


def wakeups(workflow: str) -> str:
    """Return the queue that wakes the runs of a workflow."""
    return PREFIX + workflow


def listing(workflow: str, state: str) -> str:
    """Return the exchange to which the runs in one of the `LISTED` states are bound.

    It carries no messages. Its bindings let a node list and count runs without reading a history.
    """
    return f"{PREFIX}{workflow}/{state.lower()}"


def queue_of(workflow: str, id_: str) -> str:
    """Return the queue with the history of a run."""
    return f"{PREFIX}{workflow}/{id_}"


def history(workflow: str, id_: str) -> str:
    """Do as `queue_of`, for an ID that a program has chosen.

    Raises:
        ValueError: no queue can have this name.
    """
    name = queue_of(workflow, id_)
    room = NAME_BYTES_MAX - len(name.encode()) + len(id_.encode())
    if not 0 < len(id_.encode()) <= room or not id_.isprintable():
        raise ValueError(
            f"{id_[:NAME_BYTES_MAX]!r} is not a valid run ID for the workflow {workflow}. An ID "
            f"must be 1 to {room} bytes long, and contain only printable characters"
        )
    return name


def is_history(queue: str) -> bool:
    """Say whether a queue holds the history of a run."""
    return queue.startswith(PREFIX) and "/" in queue


def split(run: str) -> tuple[str, str]:
    """Return the workflow's name and the run's ID from the name of a history."""
    workflow, _, id_ = run.removeprefix(PREFIX).partition("/")
    return workflow, id_


def key_of(start: str, epoch: str, place: str) -> str:
    """Return the idempotency key of a step. start: the ID of the run's first record."""
    digest = blake2b(f"{start} {epoch} {place}".encode(), digest_size=16).digest()
    return str(UUID(bytes=digest, version=4))
