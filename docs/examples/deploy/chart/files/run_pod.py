"""Runs a pod's node, which joins when the StatefulSet grows, and leaves when it shrinks."""

import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import time
import urllib.request
from contextlib import suppress
from pathlib import Path

NAME = os.environ["LEVERET_NODE_NAME"]
ORDINAL = int(NAME.rpartition("-")[2])
DATA = Path(os.environ["LEVERET_NODE_DATA_DIR"])


def resolves(address: str) -> bool:
    try:
        return bool(socket.getaddrinfo(address.rpartition(":")[0], None))
    except OSError:
        return False


def join_arguments() -> list[str]:
    """Wait until the node can start. Only pod 0 founds a cluster, and only if none is running."""
    ready = os.environ["READY_NODES"]
    while True:
        if resolves(os.environ["LEVERET_PEERS_LISTEN"]):
            if resolves(ready):
                return ["--join", ready]
            if ORDINAL == 0 or (DATA / "segments").exists():
                return []
        print("waiting for this pod's name in DNS, and for a ready node", flush=True)
        time.sleep(2)


def is_scaled_away() -> bool:
    """Return whether the pod stops for good. With 0 replicas, the cluster is only paused."""
    account = Path(os.environ["SERVICE_ACCOUNT"])
    try:
        headers = {"Authorization": f"Bearer {(account / 'token').read_text().strip()}"}
        request = urllib.request.Request(os.environ["SCALE_URL"], headers=headers)  # noqa: S310
        context = ssl.create_default_context(cafile=account / "ca.crt")
        with urllib.request.urlopen(request, timeout=5, context=context) as reply:  # noqa: S310
            return 0 < json.load(reply)["spec"].get("replicas", 0) <= ORDINAL
    except OSError as error:
        print(f"the node stays a member, because Kubernetes did not answer: {error}", flush=True)
        return False


def leave(node: subprocess.Popen[bytes]) -> None:
    """Remove the node from the cluster. Then delete its data, so that the pod can join again."""
    command = ["leveret", "ctl", "cluster", "leave", "--yes"]
    while subprocess.run(command, check=False).returncode != 0:  # noqa: S603
        with suppress(subprocess.TimeoutExpired):
            node.wait(2)
            return  # The node may still be a member, so its data must stay.
    node.terminate()
    node.wait()
    shutil.rmtree(DATA.rename(DATA.with_name(f"removed-{time.time_ns()}")))


def main() -> int:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    command = ["leveret", "node", *join_arguments()]
    signals = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    node = subprocess.Popen(command)  # noqa: S603
    while node.poll() is None and not signals:
        time.sleep(0.1)
    if node.poll() is None and is_scaled_away():
        leave(node)
    node.terminate()
    return node.wait()


if __name__ == "__main__":
    sys.exit(main())
