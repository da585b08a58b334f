"""The queues of a workflow, and the messages in them.

Each run has a queue with its history, and each workflow has a queue of wake-ups, which its workers
consume. A record from outside the run (its start, a signal, a task's result) is published once,
and the broker stores it in both queues. So the record is its own wake-up.
"""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import blake2b
from itertools import compress
from operator import attrgetter
from typing import Final
from uuid import UUID

from leveret.amqp import Properties
from leveret.amqp.fields import Value

QUEUE_PREFIX: Final = "workflow."
NAME_BYTES_MAX: Final = 255
"""The maximum length of a queue name. A history's name contains the workflow's name and the run's
ID."""

# These kinds of records are written from outside the run.
START: Final = "start"
SIGNAL: Final = "signal"
"""The kind of record that delivers a signal to a run. With `reply_to`, the signal is an update."""
CANCEL: Final = "cancel"
FORCED_CANCEL: Final = "forced"
"""The `name` in a cancel record that ends the run, whatever its code does."""
TIMEOUT: Final = "timeout"
"""The `step` in a forced cancel record that a worker writes when the run's time is up."""
TERMINATE: Final = "terminate"
"""The `reason` in a cancel record that also interrupts the running steps."""
WATCH: Final = "watch"
"""The kind of record by which a caller waits for the run's result, until `due_ms`."""
QUERY: Final = "query"
RETRY: Final = "retry"
NEW_KEYS: Final = "new keys"
"""The `reason` in a retry that also renews the keys of the steps that haven't succeeded."""
SAME_CHILD: Final = "same child"
"""The `reason` in the retry of a step whose child run the operator has continued, too."""
KEPT_KEYS_VERSION: Final = "leveret: this retry needs a worker of version 2.0 or later"
"""The name of the version record after which a retry keeps keys. A worker that would derive other
keys doesn't know it, and so leaves the run to one that does."""
REOPEN: Final = "reopen"
"""The kind of record that continues a failed run, and keeps its completed steps and their keys.
If the run's parent sends it, `request` is the ID of the parent's cancel, which it undoes."""
ACCEPT_ARGUMENTS: Final = "accept-arguments"
"""The kind of record after which a replay may give the steps so far other arguments."""
CONTINUING_KINDS: Final = (RETRY, REOPEN)
NOT_CALLED: Final = "not called"
"""The `reason` in the result of a function that doesn't take the arguments that it was given."""
ATTEMPT_FAILED: Final = "tried"
"""The kind of record which reports that a task or a function has failed and will be retried."""

# These kinds of records describe a step. The run's worker writes them, except for the results of
# tasks and child workflows. A function step needs only one record, its result.
STEP_STARTED: Final = "begun"
CANCELLABLE: Final = "cancellable"
"""The `reason` in the `STEP_STARTED` of a task or child, unless it is shielded or a clean-up."""
STEP_SENT: Final = "sent"
"""The kind of record written once the broker has stored the step's task, child workflow or
timer."""
ACKS_LATE: Final = "acks late"
"""The `reason` in the `STEP_SENT` of a task whose message stays in its queue while it runs."""
OTHER_TASK: Final = "task"
"""The `reason` in the `STEP_SENT` of any other task. A stored record may have neither."""
STEP_DONE: Final = "done"
STEP_FAILED: Final = "failed"
STEP_CLOSED: Final = "closed"
"""The kind of record written when a signal or a cancellation ends a step. Only the timeline uses
it."""

# The run's worker also writes these kinds of records.
VERSION: Final = "version"
DIRECT_SEND: Final = "direct-send"
"""The code has sent a message outside a step."""
WARNING: Final = "warning"
"""The kind of record which reports that a replay gave a step other arguments than before."""
SET_ASIDE: Final = "set-aside"
"""The kind of record which says why the run doesn't use the signal whose `signal_key` is `key`."""
ANSWERED: Final = "answered"
"""The `step` in a `SET_ASIDE` record if the sender of the update has got the reason."""
DISCARDED: Final = "discarded"
"""The `reason` in a `SET_ASIDE` record if the code must not see the signal at all."""
INTERRUPTED: Final = "interrupted"
"""The kind of record that counts an attempt without a result. `request` is the step's key."""
RESTART: Final = "restart"
PAUSED: Final = "paused"
RESUMED: Final = "resumed"
ENDED: Final = "ended"
"""It has the `reason` and `due_ms` of the run's expiry. 0 means that there is none."""
ID_FREED: Final = "id-freed"
"""The kind of record after which a new start replaces a failed run. A node may write it, too."""
EXPIRED: Final = "expired"
"""The kind of record after which nobody can continue a run, because a node is deleting it."""
RELEASED: Final = "released"
"""The kind of record that a worker writes when it leaves a run, if the markers don't show the rest.

From here on, only a worker that leaves a marker may have begun a function without recording it.
Before, this may have happened at the positions below `after`."""
WORKER_MARKER: Final = "mark"
"""The kind of record that stands for a worker. Unless it is shared, that worker has died."""
SHARED_MARKER: Final = "shared"
"""The `name` in a marker that owners keep in an open run. It has their code's `versions`."""

# These kinds of messages only wake a run, and aren't stored in its history.
TIMER: Final = "timer"
RECHECK: Final = "recheck"
"""The kind of wake-up that checks whether the deployed code can now continue a paused run."""
RESUME: Final = "resume"
EXPIRE: Final = "expire"
RENEW_EXPIRY: Final = "renew-expiry"
"""The kind of wake-up that asks a worker to replace a lost expiry."""
LEFTOVER: Final = "leftover"
"""The kind of wake-up that waits for the run's deletion. Then a node deletes the run's progress,
and closes the revocation `key`, if there is one."""

# These are the states of a run.
STATE_RUNNING: Final = "RUNNING"
STATE_PAUSED: Final = "PAUSED"
FAILURE: Final = "FAILURE"
SUCCESS: Final = "SUCCESS"
CANCELLED: Final = "CANCELLED"
ENDED_STATES: Final = (FAILURE, SUCCESS, CANCELLED)
LISTED_STATES: Final = (STATE_PAUSED, *ENDED_STATES)
STUCK_PAUSE_NAME: Final = "Stuck"
"""The name in a PAUSED record that a node writes, because nothing would wake the run."""

RECORD_FORMAT: Final = 4
"""The `format` of the start records and the workers' records that this version writes."""

_STRING_HEADERS: Final = (
    *("run", "place", "name", "step", "epoch", "traceparent", "tenant"),
    *("qualname", "arguments", "key", "child", "reason", "ordered_group", "versions", "types"),
    *("values", "non_defaults", "borrowed_keys"),
)
_INTEGER_HEADERS: Final = ("at_ms", "after", "due_ms", "tries", "format")
_HEADER_TYPES: Final = dict.fromkeys(_STRING_HEADERS, str) | dict.fromkeys(_INTEGER_HEADERS, int)
_get_header_values: Final = attrgetter(*_HEADER_TYPES)


@dataclass(eq=False, slots=True)
class Record:
    """A message in a workflow run's history, or a message that wakes the run.

    Everything but the body can be read without the app's serializer.
    """

    kind: str
    id: str = ""
    """The message ID, for detecting duplicates. Records written from outside the run have one."""
    run: str = ""
    """The name of the run's history queue. Only wake-ups set it."""
    at_ms: int = 0
    place: str = ""
    name: str = ""
    step: str = ""
    """The kind of step: function, task, workflow, sleep, signal, condition, send or answer."""
    qualname: str = ""
    """The qualified name of a step's function."""
    arguments: str = ""
    """A digest of the outline of a step's arguments, or of what a direct send has sent."""
    values: str = ""
    """A digest of a step's whole arguments, if they are more than their outline."""
    non_defaults: str = ""
    """The same without the fields that have their defaults, if there are any."""
    key: str = ""
    """The name from which a step's idempotency key is derived, if that isn't the step's ID."""
    borrowed_keys: str = ""
    """The names of other keys that the step is the first to get in its arguments, one per line."""
    child: str = ""
    """The run ID of a child workflow, if that isn't the step's key."""
    reason: str = ""
    """`CANCEL` in the result of a function or task that a cancel has stopped, or `NOT_CALLED`.

    `REOPEN` in the restart of a run that an operator has resumed or retried."""
    format: int = 0
    """The writer's `RECORD_FORMAT`."""
    versions: str = ""
    """The names with which the writer's code is known to call `flow.version`, one per line."""
    epoch: str = ""
    """The run's restart and retry counts when the record was written.

    Records from an earlier epoch are ignored."""
    traceparent: str = ""
    """The OpenTelemetry span in which the run was started. Only start records set it."""
    after: int = 0
    """The position of the last record that the workflow had consumed when it began this step.

    In the wake-up of a start, it is 1 if the run has begun, and the wake-up only holds its key."""
    due_ms: int = 0
    tries: int = 0
    """The number of times that a worker looked for this wake-up's record in the history, in
    vain."""
    reply_to: str | None = None
    request: str | None = None
    """The ID of the request, or the key of the step, that this record answers.

    In a timer or an expiry, the ID of the start, because a later run may have the same name.
    In a node's pause, the key of the lost task."""
    content_type: str | None = None
    body: bytes = b""
    types: str = ""
    """The type tags of the typed values in the body."""
    ordered_group: str = ""
    """The message group in a start record, if the workflow has `ordered_by`."""
    tenant: str = ""
    """The database schema in which the steps run. Only start records set it."""
    position: int = 0
    """The record's position in the history. It isn't stored."""

    @classmethod
    def from_message(cls, properties: Properties, body: bytes) -> Record:
        """Parse a message into a record.

        Any client can publish one, so invalid headers are skipped.
        """
        record = cls(
            properties.type or "",
            properties.message_id or "",
            reply_to=properties.reply_to,
            request=properties.correlation_id,
            content_type=properties.content_type,
            body=body,
        )
        for name, value in (properties.headers or {}).items():
            if isinstance(value, _HEADER_TYPES.get(name, ())):
                setattr(record, name, int(value) if isinstance(value, int) else value)
        return record

    def properties(self, now_ms: int, **extra_headers: Value) -> Properties:
        """Return the properties of the record's message."""
        values = _get_header_values(self)
        # This leaves out the empty values, without a Python call for each.
        headers = dict(compress(zip(_HEADER_TYPES, values, strict=True), values))
        return Properties(
            content_type=self.content_type,
            headers={"at_ms": now_ms, **headers, **extra_headers},
            delivery_mode=2,
            correlation_id=self.request,
            reply_to=self.reply_to,
            message_id=self.id or None,
            type=self.kind,
        )


def wakeup_queue_name(workflow: str) -> str:
    """Return the name of the queue whose messages wake the runs of a workflow."""
    return QUEUE_PREFIX + workflow


def listing_exchange_name(workflow: str, state: str) -> str:
    """Return the name of the exchange whose bindings list a workflow's runs in `state`.

    The exchange carries no messages. Its bindings let a node list and count runs without reading
    their histories.
    """
    return f"{QUEUE_PREFIX}{workflow}/{state.lower()}"


def child_cancel_id(key: str, name: str = "") -> str:
    """Return the ID of the record by which a parent cancels the child that has this key."""
    return f"{key}/{name or 'cancel'}"


def cancel_record(*, is_forced: bool, terminates: bool) -> Record:
    """Return a record that cancels a run. It has no ID yet."""
    name = FORCED_CANCEL if is_forced else ""
    return Record(CANCEL, name=name, reason=TERMINATE if terminates else "")


def signal_key(signal: Record) -> str:
    """Identify a signal within its history. Other clients than ours may send one without an ID."""
    return signal.id or f"{signal.position}-{blake2b(signal.body[:64], digest_size=4).hexdigest()}"


def history_queue_name(workflow: str, run_id: str) -> str:
    """Return the name of the queue that stores a run's history."""
    return f"{QUEUE_PREFIX}{workflow}/{run_id}"


def checked_history_queue_name(workflow: str, run_id: str) -> str:
    """Validate a run ID that the user chose, and return the name of the run's history queue.

    Raises:
        ValueError: no queue can have this name.
    """
    name = history_queue_name(workflow, run_id)
    room = NAME_BYTES_MAX - len(name.encode()) + len(run_id.encode())
    if not 0 < len(run_id.encode()) <= room or not run_id.isprintable():
        raise ValueError(
            f"{run_id[:NAME_BYTES_MAX]!r} is not a valid run ID for the workflow {workflow}. An ID "
            f"must be 1 to {room} bytes long, and contain only printable characters"
        )
    return name


def is_history_queue(queue: str) -> bool:
    """Return whether a queue holds the history of a run."""
    return queue.startswith(QUEUE_PREFIX) and "/" in queue


def split_history_queue_name(queue_name: str) -> tuple[str, str]:
    """Split the name of a history queue into the workflow's name and the run's ID."""
    workflow, _, id_ = queue_name.removeprefix(QUEUE_PREFIX).partition("/")
    return workflow, id_


def describe_missing_run(queue_name: str) -> str:
    """Return the text of the error for a run that doesn't exist."""
    workflow, id_ = split_history_queue_name(queue_name)
    return f"workflow {workflow} has no run {id_}, or this run has expired"


def progress_key(start_id: str) -> str:
    """Return the key of a run's reports. A later run with the same ID has another."""
    return idempotency_key(start_id, "", "progress")


def idempotency_key(start_record_id: str, epoch: str, step_id: str) -> str:
    """Return the idempotency key of a step, as a UUID derived from the arguments."""
    digest = blake2b(f"{start_record_id} {epoch} {step_id}".encode(), digest_size=16).digest()
    return str(UUID(bytes=digest, version=4))
