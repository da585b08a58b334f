"""The tables of django-celery-results, for apps with `result_backend="django-db"`.

They may hold results that the broker doesn't have: those that are older than `result_expires`, and
those that Celery stored before the project moved.
"""

from __future__ import annotations

import logging
from base64 import b64decode, b64encode
from typing import TYPE_CHECKING, Any, Final

from django.apps import apps
from django.core.exceptions import SynchronousOnlyOperation
from django.db import DatabaseError

from leveret.tasks import content, states
from leveret.tasks.backends.base import SAVED
from leveret.tasks.endpoint.replies import Meta

if TYPE_CHECKING:
    from leveret.tasks.configuration import Configuration

log = logging.getLogger("leveret.tasks")

TABLES: Final = "django_celery_results"


def are_installed() -> bool:
    """Whether this process can use the tables."""
    return bool(apps.ready and apps.is_installed(TABLES))


def _rows(model: str) -> Any:
    return apps.get_model(TABLES, model).objects


def written(value: object, serializer: str) -> tuple[str, str, str]:
    """Return the content type, the encoding and the text with which a value is stored."""
    kind, encoding, body = content.encode(value, serializer)
    return kind, encoding, (b64encode(body) if encoding == "binary" else body).decode()


def _read(conf: Configuration, found: Any, text: str | None) -> Any:
    """Return the value in a column of a row."""
    if not text:
        return None
    body = b64decode(text) if found.content_encoding == "binary" else text.encode()
    accept = content.accepted(conf.result_accept_content or conf.accept_content)
    return content.decode(found.content_type, body, accept)


def row(meta: Meta, serializer: str) -> dict[str, Any]:
    """Return the columns for a state of a task."""
    kind, encoding, result = written(meta.result, serializer)
    return {
        "content_type": kind,
        "content_encoding": encoding,
        "task_id": meta.task_id,
        "status": meta.status,
        "result": result,
        "traceback": meta.traceback,
        "meta": written({"children": meta.children}, serializer)[2],
    }


def store(fields: dict[str, Any]) -> None:
    """Write the row of a task. An error is only logged, because the broker has the result, too."""
    try:
        _rows("TaskResult").store_result(**fields)
    except Exception:
        log.exception("could not save the result of task %s in the database", fields["task_id"])


def keep(conf: Configuration, meta: Meta) -> None:
    """Write a state that was set from outside its task, or a saved group."""
    if meta.status != SAVED:
        if ended(conf, meta.task_id) is None:  # as in the broker, a final state stays
            store(row(meta, conf.result_serializer))
    elif meta.result is None:
        _rows("GroupResult").delete_group(meta.task_id)
    else:
        kind, encoding, text = written(meta.result, conf.result_serializer)
        _rows("GroupResult").store_group_result(kind, encoding, meta.task_id, text)


def _first(model: str, **where: object) -> Any:
    """Return a row, or None if there is none or the database can't be asked here."""
    try:
        return _rows(model).filter(**where).first()
    except (DatabaseError, SynchronousOnlyOperation) as error:
        log.debug("could not read the table of %s, so the broker is asked: %s", model, error)
        return None


def ended(conf: Configuration, task_id: str) -> Meta | None:
    """Return the final state of a task, if the table has one."""
    found = _first("TaskResult", task_id=task_id, status__in=states.READY_STATES)
    if found is None:
        return None
    children = (_read(conf, found, found.meta) or {}).get("children") or []
    result = _read(conf, found, found.result)
    meta = Meta(task_id, found.status, result, found.traceback, children, found.date_done)
    if found.task_name:
        meta.extended = {"name": found.task_name, "worker": found.worker}
        for name, text in (("args", found.task_args), ("kwargs", found.task_kwargs)):
            try:
                meta.extended[name] = _read(conf, found, text)
            except Exception:  # noqa: BLE001 - older versions of the package stored plain text
                meta.extended[name] = text
    return meta


def saved_group(conf: Configuration, group_id: str) -> Any:
    """Return a saved group as plain values, or None."""
    found = _first("GroupResult", group_id=group_id)
    return found and _read(conf, found, found.result)


def forget(task_id: str) -> None:
    """Delete the row of a task."""
    _rows("TaskResult").filter(task_id=task_id).delete()
