"""The transactional outbox: tasks are sent only if the database transaction commits.

A call is inserted into a table of the program's database, as part of the transaction. After the
commit, a thread sends the call to the broker and deletes the row. If the process crashes before
sending, the next process that uses the table sends the call. If it crashes between the broker's
confirm and the deletion, the call is sent twice with the same ID.

`leveret.tasks.sqlalchemy` and `leveret.tasks.django` share this code.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from datetime import timedelta
from typing import Any, Final

from leveret.client.type_tags import TYPES_HEADER
from leveret.task_protocol import clock
from leveret.tasks import states
from leveret.tasks.exceptions import DuplicateTaskError, ImproperlyConfigured, OperationalError
from leveret.tasks.execution.runner import exception_to_dict
from leveret.tasks.protocol import serialization
from leveret.tasks.runtime.current import current_call
from leveret.tasks.signature import Signature, SignatureApp, signature

from .message_builder import build_message
from .planner import freeze

log = logging.getLogger("leveret.tasks.outbox")

OUTBOX_TABLE_NAME: Final = "leveret_outbox"
POLL_INTERVAL_S: Final = 10.0
"""How often a process checks for calls that another process has left unsent."""
CLOSE_TIMEOUT_S: Final = 1.0
RETRY_DELAY_S: Final = 2.0
"""The delay before retrying when the broker or the database is unavailable."""


def serialize_call(
    app: SignatureApp,
    task: Signature,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    options: Mapping[str, Any] | None = None,
) -> tuple[Any, str]:
    """Return the call's result object and the call as JSON, without contacting the broker.

    Raises:
        TypeError, ValueError: an argument can't be serialized as JSON, or an option is wrong.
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
    if call.subtask_type is None:
        build_message(app, call, ())  # raise errors here, not in the relay's thread
    encoded = serialization.encode(call, "json")
    if types := serialization.type_headers(call, encoded):
        encoded = serialization.encode({**call, **types}, "json")
    return result, encoded.body.decode()


def deserialize_call(text: str, app: SignatureApp) -> Signature:
    """Return the signature that `serialize_call` stored as `text`."""
    accept = serialization.content_types(["json"])
    call = serialization.decode(None, text.encode(), accept)
    if types := call.pop(TYPES_HEADER, None):
        call = serialization.decode(None, serialization.encode(call, "json").body, accept, types)
    return signature(call, app=app)


def send_stored_call(app: SignatureApp, text: str) -> str | None:
    """Send a stored call. Return the error text if it can never be sent, otherwise None.

    Raises:
        OperationalError: the broker didn't confirm the call.
    """
    try:
        call = deserialize_call(text, app)
        if call.subtask_type is None:
            call.options["raise_on_duplicate"] = True
        app.call(call)
    except OperationalError:
        raise
    except DuplicateTaskError as error:
        if app.has_results:  # the caller already holds a result for this ID
            app.keep_result(str(call.id), exception_to_dict(error), states.REVOKED)
    except Exception as error:
        log.exception(
            "could not send a task from the outbox; the task stays in the outbox, and the error "
            "is stored with it"
        )
        return repr(error)
    return None


class OutboxRelay:
    """Sends the outbox's calls from a background thread after each commit.

    send_one: sends one pending call, and returns False if there is none.
    """

    def __init__(self, send_one: Callable[[], bool]) -> None:
        self._send_one = send_one
        self._lock = threading.Lock()
        self._wakeup = threading.Event()
        self._pid: int | None = None
        self._thread: threading.Thread | None = None
        self._is_closed = False

    def wake(self) -> None:
        """Make the thread check the outbox, and start the thread if necessary."""
        with self._lock:
            if self._pid != os.getpid():  # a forked child has none of its parent's threads
                self._pid, self._wakeup = os.getpid(), threading.Event()
                self._thread = threading.Thread(
                    target=self._run, name="leveret outbox", daemon=True
                )
                self._thread.start()
        self._wakeup.set()

    def close(self) -> None:
        """Stop sending. The next process sends any remaining calls.

        Waits briefly for a send in progress, so that its database connection isn't still in use
        when the caller closes the database.
        """
        self._is_closed = True
        self._wakeup.set()
        if self._thread is not None and self._pid == os.getpid():
            self._thread.join(CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        wait_s = 0.0
        while not self._is_closed:
            self._wakeup.wait(wait_s)
            self._wakeup.clear()
            wait_s = POLL_INTERVAL_S
            try:
                while not self._is_closed and self._send_one():
                    pass
            except Exception as error:  # noqa: BLE001 - the broker or the database; both come back
                log.warning(
                    "could not send the tasks in the outbox; trying again later. Reason: %s", error
                )
                wait_s = RETRY_DELAY_S
