"""An operator's request to found a cluster. It imports little, for `leveret ctl ping`.

The request is a file in the data folder and not a setting, so it is lost together with the data.
"""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Final

INIT_FILE: Final = "init"


def request_init(folder: Path) -> None:
    """Let the node with this data folder found a cluster, now or at its next start.

    Raises:
        OSError: the folder can't be written.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    (folder / INIT_FILE).touch()


def init_advice(folder: Path) -> str:
    """Return the two ways to go on with a node that has no cluster."""
    return (
        "If the cluster is new, run this once: `leveret ctl cluster init --data-dir "
        f"{shlex.quote(str(folder.absolute()))}`. If the cluster exists, and this node is new or "
        "has lost its data, restart the node with --join and the address of a member"
    )
