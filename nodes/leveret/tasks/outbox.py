"""Calls that are made if, and only if, the database transaction around them is committed.

A call is written into a table of the program's own database, in the transaction that it belongs to;
behind the commit a thread sends it to the broker and deletes it. A crash between leaves it there,
and the next process that uses the table sends it. A crash in the moment between the broker's
confirm and the deletion sends it twice, under one id.

This is what `leveret.tasks.sqlalchemy` and `leveret.tasks.django` have in common.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from datetime import timedelta
from typing import Any, Final

from . import clock, content, states
from .calls.planning import freeze
from .calls.publishing import built
from .current import running
from .exceptions import DuplicateTaskError, ImproperlyConfigured, OperationalError
from .running import told
from .signature import Caller, Signature, signature

log = logging.getLogger("leveret.tasks.outbox")

TABLE: Final = "leveret_outbox"
LOOK_S: Final = 10.0
"""How often a process looks for calls that another one has left behind."""
CLOSE_WITHIN_S: Final = 1.0
AGAIN_S: Final = 2.0
"""When the broker or the database is away."""


def written(
    app: Caller,
    task: Signature,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    options: Mapping[str, Any] | None = None,
) -> tuple[Any, str]:
    """Return the result that a call will have, and the call as text; the broker is not asked.

    Raises:
        TypeError, ValueError: an argument has no form in JSON, or an option is wrong.
        ImproperlyConfigured: there is nothing to call.
    """
    whole = deepcopy(task).clone(args, kwargs, **(options or {}))
    countdown = whole.options.pop("countdown", None)
    if countdown is not None:  # from now on, not from the moment in which it is sent
        whole.options["eta"] = clock.now() + timedelta(seconds=float(countdown))
    now = running.get()
    if now is not None and not now[1].called_directly:
        whole.options.update(root_id=now[1].root_id, parent_id=now[1].id)
    result = freeze(whole, app, None)
    if result is None:
        raise ImproperlyConfigured("an empty chain cannot be called")
    if whole.subtask_type is None:
        built(app, whole, ())  # what is wrong is told here, and not to the thread that sends it
    return result, content.encode(whole, "json").body.decode()


def read(text: str, app: Caller) -> Signature:
    """Return the call that was written."""
    return signature(content.decode(None, text.encode(), content.accepted(["json"])), app=app)


def send(app: Caller, text: str) -> str | None:
    """Make a call that was written; return why it can never be made, if it cannot.

    Raises:
        OperationalError: the broker did not take it.
    """
    try:
        call = read(text, app)
        if call.subtask_type is None:
            call.options["raise_on_duplicate"] = True
        app.call(call)
    except OperationalError:
        raise
    except DuplicateTaskError as error:
        if app.has_results:  # who called has a result of his own already
            app.keep_result(str(call.id), told(error), states.REVOKED)
    except Exception as error:
        log.exception(
            "could not send a task from the outbox; the task stays in the outbox, and the error "
            "is stored with it"
        )
        return repr(error)
    return None


class Relay:
    """Has calls sent behind each commit, in a thread of its own.

    send_one: sends one call that waits; False if there is none.
    """

    def __init__(self, send_one: Callable[[], bool]) -> None:
        self._send_one = send_one
        self._lock = threading.Lock()
        self._some = threading.Event()
        self._pid: int | None = None
        self._thread: threading.Thread | None = None
        self._is_over = False

    def wake(self) -> None:
        """There may be something to send."""
        with self._lock:
            if self._pid != os.getpid():  # a forked child has none of its parent's threads
                self._pid, self._some = os.getpid(), threading.Event()
                self._thread = threading.Thread(
                    target=self._run, name="leveret outbox", daemon=True
                )
                self._thread.start()
        self._some.set()

    def close(self) -> None:
        """Send no more; what waits is sent by the next process.

        Waits a moment for the call that is just being sent, whose connection to the database would
        be left open by who closes that next.
        """
        self._is_over = True
        self._some.set()
        if self._thread is not None and self._pid == os.getpid():
            self._thread.join(CLOSE_WITHIN_S)

    def _run(self) -> None:
        wait_s = 0.0
        while not self._is_over:
            self._some.wait(wait_s)
            self._some.clear()
            wait_s = LOOK_S
            try:
                while not self._is_over and self._send_one():
                    pass
            except Exception as error:  # noqa: BLE001 - the broker or the database; both come back
                log.warning(
                    "could not send the tasks in the outbox; trying again later. Reason: %s", error
                )
                wait_s = AGAIN_S
