"""A ready-made task app for Django projects that don't define their own.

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

_leveret_backends = [
    backend
    for backend in map(task_backends.__getitem__, getattr(settings, "TASKS", {}))
    if isinstance(backend, LeveretBackend)
]
if not _leveret_backends:
    raise ImproperlyConfigured(
        "Django's setting TASKS has no entry whose BACKEND is "
        "'leveret.tasks.django.backend.LeveretBackend'"
    )

app = _leveret_backends[0].app
app.autodiscover_tasks()
