"""Finds the RabbitMQ to compare with: the first on the PATH, or else Debian's."""

from __future__ import annotations

import shutil
from pathlib import Path

_FIRST = shutil.which("rabbitmq-server")
# Debian's wrapper insists on its own user; the program behind it does not.
PROGRAM = Path(
    "/usr/lib/rabbitmq/bin/rabbitmq-server"
    if _FIRST in {None, "/usr/sbin/rabbitmq-server", "/sbin/rabbitmq-server"}
    else str(_FIRST)
)
PORT_MAPPER = shutil.which("epmd") or "/usr/bin/epmd"


def is_version(series: str) -> bool:
    """Return whether `PROGRAM` is of a series such as 4.2, judging by its plug-ins' folders."""
    root = PROGRAM.resolve().parent.parent
    folders = root / "plugins", root / "lib/rabbitmq/plugins"
    return any(any(one.glob(f"rabbit-{series}.*")) for one in folders)
