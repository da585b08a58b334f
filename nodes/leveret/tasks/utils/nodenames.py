"""Names of workers, as programs import them from `celery.utils.nodenames`."""

from __future__ import annotations

import os
from socket import gethostname

from leveret.tasks.routing import Exchange, Queue

DIRECT = Exchange("C.dq2")


def nodename(name: str, hostname: str) -> str:
    """Return the name of a worker."""
    return f"{name}@{hostname}"


def nodesplit(name: str) -> tuple[str | None, str]:
    """Return the two parts of a worker's name."""
    before, at, host = name.partition("@")
    return (before, host) if at else (None, name)


def anon_nodename(hostname: str | None = None, prefix: str = "gen") -> str:
    """Return a name for this process."""
    return nodename(f"{prefix}{os.getpid()}", hostname or gethostname())


def default_nodename(hostname: str | None) -> str:
    """Return a worker's whole name, of which a part may be given."""
    name, host = nodesplit(hostname or "")
    return nodename(name or "celery", host or gethostname())


def worker_direct(hostname: str | Queue) -> Queue:
    """Return the queue of one worker, which it consumes if `worker_direct` is on."""
    return hostname if isinstance(hostname, Queue) else Queue(f"{hostname}.dq2", DIRECT, hostname)
