"""Finds the running node that a command is about."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterator
from pathlib import Path

from leveret.cli.exits import BadConfiguration, NodeUnreachable
from leveret.management.control_socket import SOCKET_FILE, short_path
from leveret.node.configuration.sections import environment_name
from leveret.node.machine.folder import folder_of, further

NODES = Path(".leveret")
CLUSTER = NODES / "cluster"
DATA_DIR = environment_name("node.data_dir")
CONNECT_WITHIN_S = 1.0


def find_node(data_dir: Path | None, name: str | None, *, is_any_member: bool = False) -> Path:
    """Return the data folder of the node that is meant.

    data_dir, name: as the flags `--data-dir` and `--node` say; without them, the environment.
    is_any_member: of a local cluster any node will do, and any of a node's processes.

    Raises:
        BadConfiguration: both are given, or the name is none.
        NodeUnreachable: it is not clear which node is meant, or none runs.
    """
    if data_dir is not None and name is not None:
        raise BadConfiguration("--data-dir and --node cannot be used together")
    if name is None and data_dir is None and os.environ.get(DATA_DIR):
        data_dir = Path(os.environ[DATA_DIR])
    if data_dir is not None:
        data_dir = data_dir.absolute()
        return _process_of(data_dir) or data_dir if is_any_member else data_dir
    if name is not None:
        return _named(name)
    running = list(_running(is_any_process=is_any_member))
    members = [folder for folder in running if folder.parent == CLUSTER.absolute()]
    if len(running) == 1 or (is_any_member and running and running == members):
        return running[0]
    if not running:
        raise NodeUnreachable(
            f"no node is running in {NODES.absolute()}. Start one with `leveret node` or `leveret "
            "cluster`. If your node is in another folder, pass --data-dir or set the environment "
            f"variable {DATA_DIR}"
        )
    names = ", ".join(str(folder.relative_to(Path.cwd())) for folder in running)
    raise NodeUnreachable(
        f"{len(running)} nodes are running here: {names};"
        " choose one with --node NAME or --data-dir DIR"
    )


def stopped_node() -> Path | None:
    """Return the data folder below the current one, if there is exactly one."""
    folders = [*NODES.glob("*/segments"), *CLUSTER.glob("*/segments")]
    return folders[0].parent.absolute() if len(folders) == 1 else None


def _named(name: str) -> Path:
    if "/" in name or name in {"", ".", ".."}:
        raise BadConfiguration(
            f"--node takes the name of a node, not a path such as {name!r}. To choose a node by "
            "its data folder, use --data-dir"
        )
    places = [CLUSTER / name, CLUSTER / f"node-{name}", NODES / name, NODES / f"node-{name}"]
    host, _, number = name.rpartition(".")
    if host and number.isdecimal():  # one of the processes of a node
        places += [folder_of(NODES / one, int(number)) for one in (host, f"node-{host}")]
    found = [place.absolute() for place in places if place.is_dir()]
    running = [place for place in found if is_running(place)]
    if found:
        return (running or found)[0]
    raise NodeUnreachable(
        f"there is no node {name!r} in {NODES.absolute()}; if the node is in another folder, pass "
        "that folder with --data-dir"
    )


def _running(*, is_any_process: bool) -> Iterator[Path]:
    for socket_file in sorted({*NODES.glob(f"*/{SOCKET_FILE}"), *CLUSTER.glob(f"*/{SOCKET_FILE}")}):
        folder = socket_file.parent.absolute()
        found = _process_of(folder) if is_any_process else folder if is_running(folder) else None
        if found is not None:
            yield found


def _process_of(folder: Path) -> Path | None:
    """Return the folder of the first process that runs on a node's data folder."""
    places = [folder, *(folder_of(folder, number) for number in further(folder))]
    return next((place for place in places if is_running(place)), None)


def is_running(folder: Path) -> bool:
    """Say whether somebody listens on the control socket; a killed node leaves its file."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(CONNECT_WITHIN_S)
        with short_path(folder) as path:
            probe.connect(path)
        return True
    return False
