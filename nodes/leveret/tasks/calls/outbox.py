"""The transactional outbox: tasks are sent only if the database transaction commits.

A call's finished messages are inserted into a table of the program's database, as part of the
transaction. After the commit, a thread sends them and deletes the row. If the process crashes
before sending, a worker or the next caller does that. If it crashes between the broker's confirm
and the deletion, the call is sent twice with the same ID.

A row is a signature in JSON, which is all that 1.1.0 reads and writes, with two more keys. If a
task's `apply_async` must wait for the commit, the messages are only a draft. The sender then builds
them again, and copies the draft's custom headers, which carry the caller's tenant and trace.

`leveret.tasks.sqlalchemy` and `leveret.tasks.django` share this code.
"""

from __future__ import annotations

import json
import logging
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final

from leveret.client.blocking.interruptible import interruptible_lock, start_thread
from leveret.client.type_tags import TYPES_HEADER
from leveret.task_protocol import clock
from leveret.task_protocol.names import RESULT_STREAM
from leveret.tasks import states
from leveret.tasks.endpoint.batch import OutgoingBatch, refresh_delays
from leveret.tasks.exceptions import DuplicateTaskError, ImproperlyConfigured, OperationalError
from leveret.tasks.execution.runner import exception_to_dict
from leveret.tasks.protocol import message, serialization
from leveret.tasks.runtime.current import current_call
from leveret.tasks.signature import Signature, SignatureApp, signature

from .planner import freeze, skipped_overrides
from .producer import Producer
from .stored_messages import decode_batch, encode_batch, with_reply_to
from .unique import send_unique

log = logging.getLogger("leveret.tasks.outbox")

OUTBOX_TABLE_NAME: Final = "leveret_outbox"
POLL_INTERVAL_S: Final = 10.0
"""How often a process checks for calls that another process has left unsent."""
IDLE_AFTER_S: Final = 1.0
CLOSE_TIMEOUT_S: Final = 5.0
"""How long a process that ends waits for each call that it still has to send."""
RETRY_DELAY_S: Final = 2.0
"""The delay before retrying when the broker or the database is unavailable."""
MESSAGES_KEY: Final = "leveret_messages"
DRAFT_KEY: Final = "leveret_draft"
APP_KEY: Final = "leveret_app"


def app_marker(app: SignatureApp) -> str:
    """Return the text by which an app finds its rows. Another app may have another broker."""
    return f'"{APP_KEY}": {json.dumps(app.main)}'


def serialize_call(
    app: Producer,
    task: Signature,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    options: Mapping[str, Any] | None = None,
) -> tuple[Any, str]:
    """Return the call's result object and the call as JSON, without contacting the broker.

    Raises:
        TypeError, ValueError: an argument can't be serialized, or an option is wrong.
        ImproperlyConfigured: there is nothing to call.
    """
    call = deepcopy(task).clone(args, kwargs, **(options or {}))
    countdown = call.options.pop("countdown", None)
    if countdown is not None:  # count from now, not from when the relay sends it
        call.options["eta"] = clock.now() + timedelta(seconds=float(countdown))
    current = current_call.get()
    if current is not None and not current[1].called_directly:
        call.options.update(root_id=current[1].root_id, parent_id=current[1].id)
    result = freeze(call, app, None)
    if result is None:
        raise ImproperlyConfigured("an empty chain cannot be called")
    token = skipped_overrides.set(skipped := set[str]())
    try:
        messages = encode_batch(*app.build_unsent(call))
    finally:
        skipped_overrides.reset(token)
    try:
        encoded = serialization.encode(call, "json")
        if types := serialization.type_headers(call, encoded):
            encoded = serialization.encode({**call, **types}, "json")
        stored = json.loads(encoded.body)
    except (TypeError, ValueError):  # the task has another serializer
        if skipped:
            raise
        stored = {}
    stored[DRAFT_KEY if skipped else MESSAGES_KEY] = messages
    return result, json.dumps({**stored, APP_KEY: app.main})


def deserialize_call(text: str, app: SignatureApp) -> Signature:
    """Return the signature that `serialize_call` stored as `text`."""
    accept = serialization.content_types(["json"])
    call = serialization.decode(None, text.encode(), accept)
    for key in APP_KEY, MESSAGES_KEY, DRAFT_KEY:
        call.pop(key, None)
    if types := call.pop(TYPES_HEADER, None):
        call = serialization.decode(None, serialization.encode(call, "json").body, accept, types)
    return signature(call, app=app)


def send_stored_call(app: Producer, text: str) -> dict[str, str] | None:
    """Send a stored call and return None, or else return the columns of a row that replaces it.

    That row has an `error` if the call can never be sent. Otherwise, it has the finished messages
    that the call lacked. Commit it before sending it, because a second `apply_async` would find
    the lock of the first, and drop the call.

    Raises:
        OperationalError: the broker didn't confirm the call.
    """
    try:
        if (messages := json.loads(text).get(MESSAGES_KEY)) is None:
            return {"call": _finish_call(app, text)}
        _send_messages(app, messages)
    except (OperationalError, RuntimeError):  # Python may refuse new threads while it exits
        raise
    except Exception as error:
        log.exception(
            "could not send a task from the outbox; the task stays in the outbox, and the error "
            "is stored with it"
        )
        return {"call": text, "error": repr(error)}
    return None


def _finish_call(app: Producer, text: str) -> str:
    stored = json.loads(text)
    batch, key = app.build_unsent(deserialize_call(text, app))
    if draft := stored.pop(DRAFT_KEY, None):
        draft_batch, draft_key = decode_batch(draft)
        key = key and (draft_key or key)  # it depends on the tenant, and a header names it
        drafted = _headers_by_task_id(draft_batch)
        for id_, headers in _headers_by_task_id(batch).items():
            for name in drafted.get(id_, {}).keys() - message.PROTOCOL_HEADERS:
                headers[name] = drafted[id_][name]
    return json.dumps({**stored, MESSAGES_KEY: encode_batch(batch, key)})


def _headers_by_task_id(batch: OutgoingBatch) -> dict[object, dict[str, Any]]:
    tables = (one.properties.headers or {} for one in batch.messages)
    return {headers["id"]: headers for headers in tables if "id" in headers}


def _send_messages(app: Producer, text: str) -> None:
    batch, key = decode_batch(text)
    batch.is_announced = True
    needs_address = any(one.properties.reply_to == RESULT_STREAM for one in batch.messages)
    if needs_address and (reply_to := app.reply_to()) and reply_to != RESULT_STREAM:
        batch.messages = [with_reply_to(one, reply_to) for one in batch.messages]
    refresh_delays(batch.messages)
    if key is None:
        app._send(batch)
        return
    try:
        send_unique(app, batch, replace(key, raise_on_duplicate=True), app.AsyncResult(key.task_id))
    except DuplicateTaskError as error:
        if app.has_results:  # the caller already holds a result for this ID
            app.keep_result(key.task_id, exception_to_dict(error), states.REVOKED)


class OutboxRelay:
    """Sends the outbox's calls from a background thread after each commit, and before the exit.

    send_one: sends one pending call, and returns False if there is none.
    on_idle: called in the thread after an error, and when no further call follows.
    """

    def __init__(
        self, send_one: Callable[[], bool], on_idle: Callable[[], None] = lambda: None
    ) -> None:
        self._send_one, self._on_idle = send_one, on_idle
        self._lock = interruptible_lock()
        self._wakeup = threading.Event()
        self._pid: int | None = None
        self._thread: threading.Thread | None = None
        self._is_closed = self._is_exiting = self._has_new_calls = self._has_failed = False
        self._sent_count = 0

    def wake(self) -> None:
        """Make the thread check the outbox, and start the thread if necessary."""
        if self._is_exiting:  # other threads and exit handlers outlive the main thread
            self.send_all()
            return
        with self._lock:
            self._has_new_calls = True
            if self._pid != os.getpid():  # a forked child has none of its parent's threads
                self._pid, self._wakeup = os.getpid(), threading.Event()
                self._thread = threading.Thread(
                    target=self._run, name="leveret outbox", daemon=True
                )
                start_thread(self._thread)
                # `atexit` is too late: from Python 3.12 on, a connection can't start its thread.
                with suppress(RuntimeError):
                    threading._register_atexit(self._close_at_exit)  # type: ignore[attr-defined]  # as concurrent.futures does
        self._wakeup.set()

    def _close_at_exit(self) -> None:
        self._is_exiting = True
        self.close()

    def close(self) -> None:
        """Send the committed calls, for as long as that makes progress, and then stop."""
        self._is_closed = True
        self._wakeup.set()
        thread, self._thread, sent_count = self._thread, None, -1
        if thread is None or self._pid != os.getpid():
            return
        while sent_count < (sent_count := self._sent_count):
            thread.join(CLOSE_TIMEOUT_S)
        if thread.is_alive():
            log.warning("some tasks stay in the outbox, until a worker or a caller can send them")

    def send_all(self) -> None:
        """Send the pending calls from the current thread. An error is only logged."""
        try:
            while self._send_one():
                self._sent_count += 1
        except Exception as error:  # noqa: BLE001 - the broker or the database; both come back
            if not self._has_failed:
                log.warning(
                    "could not send the tasks in the outbox; trying again later. Reason: %s", error
                )
            self._has_failed = True
        else:
            self._has_failed = False

    def _run(self) -> None:
        while not self._is_closed or self._has_new_calls:
            self._has_new_calls = False
            self.send_all()
            if not self._wakeup.wait(IDLE_AFTER_S) or self._has_failed:
                self._on_idle()
                self._wakeup.wait(RETRY_DELAY_S if self._has_failed else POLL_INTERVAL_S)
            self._wakeup.clear()
            if self._is_closed:
                self._wakeup.set()
        self._on_idle()
