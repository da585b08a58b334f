"""What a worker does in any Django project: it minds the connections, and fills `django-db`."""

from __future__ import annotations

import logging
import os
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

import trio
from django.apps import apps
from django.core.checks import run_checks
from django.db import close_old_connections
from django.db.models.functions import Now

from leveret.tasks import signals, states
from leveret.tasks.endpoint.replies import Meta
from leveret.tasks.endpoint.urls import DJANGO_DB, store_of
from leveret.tasks.running import told

from . import tables
from .tables import TABLES

if TYPE_CHECKING:
    from leveret.tasks.app import App
    from leveret.tasks.message import Request
    from leveret.tasks.task import Task

log = logging.getLogger("leveret.tasks")

SKIP_CHECKS: Final = "CELERY_SKIP_CHECKS"
"""The environment variable that `--skip-checks` sets."""
_beside: Final = ThreadPoolExecutor(1, "leveret.tasks django-db")
"""Where results are written that are told in a worker's loop."""


def prepare(app: App) -> None:
    """Do so for the tasks that this process runs."""
    if not os.environ.get(SKIP_CHECKS):
        # They import the URLs with their views, and so tasks in modules of any name.
        run_checks()
    for signal in (signals.task_prerun, signals.task_postrun):
        signal.connect(_close, dispatch_uid="leveret.tasks.django")
    if store_of(app.conf.result_backend) == DJANGO_DB:
        fill_tables(app)


def fill_tables(app: App) -> None:
    """Write the results of this process into the tables of django-celery-results from now on."""
    if not apps.is_installed(TABLES):
        log.warning(
            "the result backend %s needs the Django app %s. Add this app to INSTALLED_APPS",
            DJANGO_DB,
            TABLES,
        )
        return
    _Results(app).connect()


def _close(sender: object, **_: object) -> None:
    """Have a task begin and end without connections that the database has given up."""
    request = getattr(sender, "request", None)
    if request is None or not request.is_eager:  # whose caller has the connection
        close_old_connections()


class _Results:
    """Writes the results of tasks into the tables of django-celery-results, for its admin pages."""

    def __init__(self, app: App) -> None:
        self._app = app

    def connect(self) -> None:
        """Hear of each state, and of the time to remove old ones."""
        self._app.cleanups = [self._clean]
        for signal, handler in (
            (signals.task_prerun, self._started),
            (signals.state_updated, self._updated),
            (signals.task_success, self._succeeded),
            (signals.task_failure, self._failed),
            (signals.task_retry, self._retried),
            (signals.task_revoked, self._revoked),
        ):
            signal.connect(handler, weak=False, dispatch_uid=f"leveret.tasks.django {signal.name}")

    def _clean(self) -> None:
        for model in ("TaskResult", "GroupResult"):
            found = apps.get_model(TABLES, model).objects
            found.delete_expired(timedelta(seconds=self._app.conf.result_expires))

    def _started(self, sender: Task[..., Any, Any], **_: object) -> None:
        tracked = sender.track_started
        if self._app.conf.task_track_started if tracked is None else tracked:
            self._take(sender, sender.request, states.STARTED, None, date_started=Now())

    def _updated(self, sender: Task[..., Any, Any], state: str, meta: object, **_: object) -> None:
        self._take(sender, sender.request, state, meta, is_asked=True)

    def _succeeded(self, sender: Task[..., Any, Any], result: object, **_: object) -> None:
        self._take(sender, sender.request, states.SUCCESS, result)

    def _failed(
        self, sender: Task[..., Any, Any], exception: BaseException, einfo: object, **_: object
    ) -> None:
        self._take(sender, sender.request, states.FAILURE, told(exception), traceback=str(einfo))

    def _retried(
        self, sender: Task[..., Any, Any], reason: BaseException, einfo: object, **_: object
    ) -> None:
        self._take(sender, sender.request, states.RETRY, told(reason), traceback=str(einfo))

    def _revoked(self, sender: Task[..., Any, Any], request: Request, **_: object) -> None:
        reason = {"exc_type": "TaskRevokedError", "exc_message": ["revoked"]}
        self._take(sender, request, states.REVOKED, reason)

    def _take(
        self,
        task: Task[..., Any, Any],
        request: Request,
        state: str,
        value: object,
        *,
        is_asked: bool = False,
        **more: object,
    ) -> None:
        """Write a state, unless the task's results are ignored and it hasn't asked for this."""
        conf = self._app.conf
        if request.is_eager and not task.stores_eager_result(conf):
            return
        if not is_asked and task.is_ignored(conf, request, state):
            return
        serializer = conf.result_serializer
        meta = Meta(request.id, state, value, children=request.children)
        fields = tables.row(meta, serializer) | more
        if conf.result_extended:
            fields |= {
                "task_name": request.task,
                "task_args": tables.written(request.argsrepr, serializer)[2],
                "task_kwargs": tables.written(request.kwargsrepr, serializer)[2],
                "worker": request.hostname,
                "periodic_task_name": request.headers.get("periodic_task_name"),
            }
        if trio.lowlevel.in_trio_run():
            _beside.submit(tables.store, fields)
        else:
            tables.store(fields)
