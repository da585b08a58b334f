"""The names that programs import from `celery.utils.nodenames`."""

from socket import gethostname

from leveret.tasks.protocol.worker_names import (
    anon_nodename,
    default_nodename,
    nodename,
    nodesplit,
    worker_direct,
)

__all__ = [
    "anon_nodename",
    "default_nodename",
    "gethostname",
    "nodename",
    "nodesplit",
    "worker_direct",
]
