"""Refuses a call that has a revoked ID or stamp, because a worker would discard it.

A cancel is kept for the calls that may still be on their way, and a worker can't tell those from
later ones. So the sender asks first. Calls without an ID or a stamp of the program's don't.

Spec: docs/reference/task-cancels.md, "Revoked IDs and stamps".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from leveret.client import AccessRefused
from leveret.task_protocol import clock
from leveret.task_protocol.ids import is_generated_id, is_own_id, next_number, number_of
from leveret.task_protocol.results import CALL_NUMBER_HEADER
from leveret.task_protocol.revocations import STAMPS_HEADER, applies, stamp_keys
from leveret.tasks import states
from leveret.tasks.config import dialects
from leveret.tasks.exceptions import OperationalError
from leveret.tasks.protocol.message import CALLED_AT_HEADER
from leveret.tasks.protocol.stored_errors import exception_to_dict
from leveret.tasks.results.handles import AsyncResult
from leveret.tasks.support.lru_cache import LRUCache
from leveret.tasks.transport.revocations import look_up

from .own_ids import tasks_with_callbacks

if TYPE_CHECKING:
    from leveret.tasks import App
    from leveret.tasks.protocol.batch import OutgoingBatch
    from leveret.tasks.protocol.operations import OperationChannel

    from .signature import Signature

REMEMBERED_KEYS_MAX: Final = 10_000
PAUSE_AFTER_REFUSAL_S: Final = 600
"""Each request that the user may not make costs a channel, and a warning in the broker's log."""
CLOCK_MARGIN_S: Final = 600
"""A sender refuses a key for this much longer than workers discard its calls."""
CLOCK_ROUNDING_S: Final = 0.005
"""How far a broker's clock may lag on the same machine. To store a cancel takes longer."""
_NO_CANCEL: Final = 0, 0

type Keys = Mapping[str, str]
"""Each key's description in an error."""


class EarlierCancels:
    """Checks the new calls of one app. It knows this process's own cancels without asking."""

    def __init__(self) -> None:
        self._own = LRUCache(REMEMBERED_KEYS_MAX)
        """For each key, the time of its cancel, and where that lies among the process's IDs."""
        self._next_request_s = 0.0

    def add(self, keys: Iterable[str]) -> None:
        """Remember what this process has just revoked."""
        self._own.update(dict.fromkeys(keys, (clock.now().timestamp(), next_number())))

    def is_after_call(self, key: str, task_id: object) -> bool:
        """Return whether this process has frozen a call, and has revoked its key only then."""
        return bool(0 < number_of(str(task_id)) < self._own.get(key, _NO_CANCEL)[1])

    def own_times(self, keys: Iterable[str]) -> dict[str, float]:
        """Return when this process has revoked each of these keys, or 0."""
        return {key: self._own.get(key, _NO_CANCEL)[0] for key in keys}

    def check_own(self, keys: Keys) -> None:
        """Raise ValueError if this process has revoked one of these keys."""
        _refuse_revoked(keys, self.own_times(keys))

    async def check(self, keys: Keys, channel: OperationChannel) -> None:
        """Raise ValueError if anybody has revoked one of these keys."""
        self.check_own(keys)
        _refuse_revoked(keys, await self.stored_times(keys, channel))

    async def stored_times(self, keys: Keys, channel: OperationChannel) -> dict[str, float]:
        """Return when the broker got the cancels of these keys, if this user may read them."""
        times: dict[str, float] = {}
        now_s = clock.now().timestamp()
        if now_s >= self._next_request_s:
            try:
                times = await look_up(channel, keys)
            except AccessRefused:  # a caller needs no permission to read cancels
                self._next_request_s = now_s + PAUSE_AFTER_REFUSAL_S
                return {}
        channel.is_reusable = True
        return times


def revocable_keys(app: App, call: Signature) -> Keys:
    """Return the IDs and stamps of a call's tasks that may have been revoked before the call."""
    if dialects.current.discards_calls_after_cancel:
        return {}
    keys: dict[str, str] = {}
    for task in tasks_with_callbacks(app, call):
        options = task.options
        id_ = options.get("task_id")
        # With `freeze`, the program has made this very call before it could revoke it.
        is_chosen = isinstance(id_, str) and not is_own_id(id_) and task.task not in app.workflows
        stamps = {name: options.get(name) for name in options.get("stamped_headers") or ()}
        if is_chosen or stamps:
            found = _keys_of(id_ if is_chosen else None, stamps)
            is_after = app._sender.cancels.is_after_call
            keys |= {key: title for key, title in found.items() if not is_after(key, id_)}
    return keys


class CallNote(NamedTuple):
    """What an outbox's row must remember, because the messages of its first tasks don't say it."""

    keys: Keys
    called_ms: int
    result_id: str | None


def note_call(keys: Keys, batch: OutgoingBatch, result: object) -> CallNote | None:
    """Return the note for an outbox's call with these `revocable_keys`, if it needs one."""
    if not (keys or _keys_in(batch)[0]):
        return None
    result_id = result.id if isinstance(result, AsyncResult) else None
    return CallNote(keys, int(clock.now().timestamp() * 1000), result_id)


def check_committed(app: App, batch: OutgoingBatch, note: CallNote | None) -> None:
    """Raise ValueError if an outbox's call was made after its cancel, and store that as its result.

    Clocks decide only whether it is reported as an error, or as revoked. It runs in neither case.
    """
    keys, called_s = _keys_in(batch)
    if note is not None:
        keys |= note.keys
        called_s = note.called_ms / 1000
    if not keys:
        return
    cancels = app._sender.cancels
    times = app._transports.for_thread().run_operation(partial(cancels.stored_times, keys))
    # A program that cancels its own call must get no error, even if the broker's clock is behind.
    own_times = cancels.own_times(keys)
    if called_s <= max(*times.values(), *own_times.values(), 0) + CLOCK_ROUNDING_S:
        return
    try:
        _refuse_revoked(keys, times, called_s)
    except ValueError as error:
        if app.has_results and note and note.result_id and note.result_id not in times:
            with suppress(OperationalError):  # the row must get its error in any case
                app._results.store(note.result_id, exception_to_dict(error), states.FAILURE)
        raise


def _keys_in(batch: OutgoingBatch) -> tuple[dict[str, str], float]:
    """Return the revocable keys and the time of built messages. `apply_async` may have set keys."""
    keys: dict[str, str] = {}
    called_s = 0
    for outgoing in () if dialects.current.discards_calls_after_cancel else batch.messages:
        headers: Mapping[str, Any] = outgoing.properties.headers or {}
        if CALLED_AT_HEADER in headers:
            called_s = headers[CALLED_AT_HEADER]
            is_chosen = CALL_NUMBER_HEADER in headers or not is_generated_id(headers["id"])
            keys |= _keys_of(headers["id"] if is_chosen else None, headers.get(STAMPS_HEADER) or {})
    return keys, called_s


def _keys_of(id_: str | None, stamps: Mapping[str, object]) -> dict[str, str]:
    keys = {} if id_ is None else {id_: f"the task ID {id_}"}
    for name, values in stamps.items():
        keys |= dict.fromkeys(stamp_keys({name: values}), f"this value of the stamp {name}")
    return keys


def _refuse_revoked(keys: Keys, times: Mapping[str, float], called_s: float = 0) -> None:
    called_s = called_s or clock.now().timestamp()
    for key, revoked_s in times.items():
        if applies(key, revoked_s, called_s - CLOCK_MARGIN_S):
            raise ValueError(
                f"{keys[key]} was revoked, so a new call with it would be discarded too. Give the "
                "call another one"
            )
