"""A node that others can join founds a cluster only when it is told to."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from leveret.node.members.membership import read_membership_at
from tests.support.nodes import LeveretProcess, free_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def node(tmp_path: Path) -> Iterator[LeveretProcess]:
    port = free_port()
    data = tmp_path / ".leveret" / "first node"
    arguments = ["node", "--data-dir", str(data), "--listen", f"127.0.0.1:{port}"]
    arguments += ["--peer-listen", f"127.0.0.1:{free_port()}"]
    made = LeveretProcess(arguments, [port], tmp_path / "node.log", data=data)
    yield made
    made.kill()


def ctl(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "leveret.cli.main", "ctl", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def launch_until_it_waits(node: LeveretProcess) -> None:
    advice = f"leveret ctl cluster init --data-dir '{node.data}'"
    count = node.log_text().count(advice) if node.log.exists() else 0
    node.launch()
    wait_until(lambda: node.log_text().count(advice) > count, explain=node.log_text)


def test_a_node_waits_for_init_and_waits_again_without_its_disk(node, tmp_path: Path) -> None:
    launch_until_it_waits(node)
    assert "the node has no cluster yet" in ctl(tmp_path, "status").stderr

    assert "created a new cluster" in ctl(tmp_path, "cluster", "init").stdout
    node.wait_ready()
    again = ctl(tmp_path, "cluster", "init")
    assert (6, True) == (again.returncode, "already belongs to the cluster" in again.stderr)
    assert not (node.data / "init").exists()

    node.kill()
    node.start()
    node.kill()
    shutil.rmtree(node.data)
    launch_until_it_waits(node)

    # Nothing is stored, so the node can still join its cluster.
    assert 0 == node.stop()
    assert read_membership_at(node.data) is None
    assert not (node.data / "tls").exists()


def test_init_may_come_before_the_start(node, tmp_path: Path) -> None:
    told = ctl(tmp_path, "cluster", "init", "--data-dir", str(node.data))
    assert "the next node that starts" in told.stdout

    node.start()

    assert 0 == ctl(tmp_path, "cluster", "status").returncode
