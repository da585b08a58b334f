"""The app of a Django project that has none of its own.

leveret -A leveret.tasks.django.app worker
"""

from __future__ import annotations

from . import set_up

set_up()

from django.conf import settings  # noqa: E402 - when Django is ready

from leveret.tasks.exceptions import ImproperlyConfigured  # noqa: E402 - likewise

from .backend import LeveretBackend  # noqa: E402 - likewise

try:
    from django.tasks import task_backends
except ImportError:
    from django_tasks import task_backends

_ours = [
    backend
    for backend in map(task_backends.__getitem__, getattr(settings, "TASKS", {}))
    if isinstance(backend, LeveretBackend)
]
if not _ours:
    raise ImproperlyConfigured(
        "Django's setting TASKS has no entry whose BACKEND is "
        "'leveret.tasks.django.backend.LeveretBackend'"
    )

app = _ours[0].app
app.autodiscover_tasks()
