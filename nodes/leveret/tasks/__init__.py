"""Tasks: Celery's interface and wire format.

    from leveret.tasks import Celery

    app = Celery("proj", broker="amqp://guest:guest@localhost//", backend="rpc://")

    @app.task
    def add(x, y):
        return x + y

    add.delay(2, 2).get(timeout=10)

A worker is started by `leveret worker -A proj`.
"""

from typing import Final, NamedTuple

# Not in `__all__`: `import *` would replace a program's own `log`.
from . import canvas, execute, local, log, messaging, registry, stamps  # noqa: F401
from .app import App, bugreport, periodic_task, shared_task
from .canvas import (
    chain,
    chord,
    chunks,
    group,
    maybe_signature,
    subtask,
    xmap,
    xstarmap,
)
from .current import current_app, current_task
from .ids import new_id as uuid
from .result import AsyncResult, EagerResult, GroupResult, ResultSet
from .routing import Broadcast, Exchange, Queue
from .signature import Signature, signature
from .standing_in import install_as_celery
from .task import Task
from .within import allow_join_result

Celery = App


class version_info_t(NamedTuple):  # noqa: N801 - Celery's name
    """A version in parts."""

    major: int
    minor: int
    micro: int
    releaselevel: str = ""
    serial: str = ""


VERSION: Final = version_info_t(5, 6, 3)
"""The version of Celery whose interface this is: packages ask for it."""
version_info = VERSION
__version__ = "5.6.3"
VERSION_BANNER: Final = f"{__version__} (leveret)"
SERIES: Final = "leveret"


def maybe_patch_concurrency(*_: object, **__: object) -> None:
    """Do nothing: the pools "gevent" and "eventlet" are threads here, so they need no patches."""


__all__ = [
    "SERIES",
    "VERSION",
    "VERSION_BANNER",
    "App",
    "AsyncResult",
    "Broadcast",
    "Celery",
    "EagerResult",
    "Exchange",
    "GroupResult",
    "Queue",
    "ResultSet",
    "Signature",
    "Task",
    "__version__",
    "allow_join_result",
    "bugreport",
    "chain",
    "chord",
    "chunks",
    "current_app",
    "current_task",
    "group",
    "install_as_celery",
    "maybe_patch_concurrency",
    "maybe_signature",
    "periodic_task",
    "registry",
    "shared_task",
    "signature",
    "subtask",
    "uuid",
    "version_info",
    "version_info_t",
    "xmap",
    "xstarmap",
]

# Celery has it in `canvas`, which can't import it without a cycle.
vars(canvas)["StampingVisitor"] = stamps.StampingVisitor
