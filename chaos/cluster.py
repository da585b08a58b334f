"""A cluster of real processes, to which anything may be done.

Each node is a session of its own on a host (`machine/hosts.py`). Off loopback the nodes speak TLS
with each other. Whoever takes a node down says so, then its end is expected.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from chaos.checkers.silence import COPIES
from chaos.machine.hosts import Host, Loopback, Namespaces, run_command
from chaos.machine.lossy_mount import LossyMount
from chaos.members import USER, Members, Node
from leveret.catalog.copies import wanted_copies
from leveret.management.operations.replies import GroupHere
from leveret.transport import CertificateAuthority, NodeId
from leveret.transport.security import new_token, write_private

NAME: Final = "chaos"
SETTINGS: Final = (
    f"node.cluster_name={NAME}",
    # Small, so that files go and snapshots are made and fetched within a run.
    "storage.segment_bytes=4MiB",
    "storage.reserve_bytes=8MiB",
    "consensus.snapshot_entries=2000",
    "amqp.heartbeat_s=10s",
)
DISK_BYTES: Final = 1 << 30


class Cluster(Members):
    """A cluster of Leveret's."""

    def __init__(
        self,
        folder: Path,
        hosts: Loopback | Namespaces,
        *,
        count: int,
        settings: Iterable[str] = (),
        tools: Callable[[int], list[str]] = lambda _: [],
        has_small_disks: bool = False,
        has_lossy_disks: bool = False,
        mistake: str = "",
        has_all_doors: bool = False,
        host_count: int | None = None,
    ) -> None:
        """Prepare `count` nodes below a folder, without starting them.

        tools: programs before the command line of a node, by its number.
        has_small_disks: each node has a file system of its own, in memory.
        has_lossy_disks: each has one that can forget what was not synced.
        mistake: the name of one of `chaos/simulation/mutations.py`, planted into all nodes.
        has_all_doors: each node serves its management and MQTT, too.
        host_count: how many hosts the nodes share, in turns, as they say by `node.host`; each has a
            network of its own nevertheless. None: they share none.
        """
        super().__init__()
        self._folder = folder
        self._hosts = hosts
        self._tools = tools
        self._mistake = mistake
        self._has_all_doors = has_all_doors
        self._has_lossy_disks = has_lossy_disks
        self._has_small_disks = has_small_disks
        self._settings = [part for setting in (*SETTINGS, *settings) for part in ("--set", setting)]
        self._token = new_token().hex().encode()
        self._authority = CertificateAuthority.create(NAME, now=datetime.now(UTC))
        self._made = count
        self._host_count = host_count or count
        places = [hosts.new() for _ in range(count)]
        members = ",".join(
            f"{number}@{host.address}:{host.peer_port}" for number, host in enumerate(places, 1)
        )
        self.nodes = [
            self._node(
                number,
                host,
                ["--id", str(number), "--cluster", members, *self._certificates(number)],
                host_number=(number - 1) % self._host_count + 1,
            )
            for number, host in enumerate(places, 1)
        ]

    def _node(self, number: int, host: Host, arguments: Sequence[str], *, host_number: int) -> Node:
        secrets = self._secrets(number)
        write_private(secrets / "token", self._token)
        definitions = secrets / "definitions.json"
        definitions.write_text(json.dumps(_DEFINITIONS))
        self._make_disk(number)
        page = f"{host.address}:{host.http_port}" if self._has_all_doors else ""
        mqtt = f"{host.address}:{host.mqtt_port}" if self._has_all_doors else ""
        return Node(
            number,
            host,
            self._folder,
            arguments=[
                *arguments,
                *("--token-file", str(secrets / "token")),
                *("--set", f"node.definitions={definitions}"),
                *("--set", f"management.listen={page}"),
                *("--set", f"mqtt.listen={mqtt}"),
                *("--set", f"node.host=host-{host_number}"),
                *self._settings,
            ],
            tools=self._tools(number),
            mistake=self._mistake,
            host_number=host_number,
        )

    def _make_disk(self, number: int) -> None:
        """Give a node the file systems that it is to have, one over the other."""
        data = self._folder / f"node-{number}"
        data.mkdir()
        bottom = self._folder / f"disk-{number}" if self._has_lossy_disks else data
        bottom.mkdir(exist_ok=True)
        if self._has_small_disks:
            run_command("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(bottom))
            self.small_disks[number] = bottom
        if self._has_lossy_disks:
            # One level down: the lossy disk links to deleted files from a folder next to this one.
            below = bottom / "data"
            below.mkdir()
            self.disks[number] = LossyMount(below, data)
            self.disks[number].mount()

    def _secrets(self, number: int) -> Path:
        folder = self._folder / f"secrets-{number}"
        folder.mkdir(exist_ok=True)
        return folder

    def _certificates(self, number: int) -> list[str]:
        """Return the flags of a founder's certificates, which nodes on loopback do not need."""
        if not self._hosts.is_separate:
            return []
        folder = self._secrets(number)
        self._authority.issue(NodeId(number), folder, now=datetime.now(UTC))
        # With its key beside it, each member can admit others.
        self._authority.save(folder)
        files = {"ca": "ca.pem", "certificate": "node.pem", "key": "node.key"}
        return [
            part
            for setting, name in files.items()
            for part in ("--set", f"peers.tls_{setting}={folder / name}")
        ]

    def newcomer(self, by: Node, *, host_number: int | None = None) -> Node:
        """Return a node, not yet started, that joins by a member.

        host_number: of the host on which others are, too; None: it has one of its own.
        """
        self._made += 1
        host = self._hosts.new()
        node = self._node(
            self._made,
            host,
            [
                *("--join", f"{by.host.address}:{by.host.peer_port}"),
                *("--peer-listen", f"{host.address}:{host.peer_port}"),
            ],
            host_number=self._made if host_number is None else host_number,
        )
        node.is_founder = False
        return node

    def close(self) -> None:
        """End all processes, and take the disks away."""
        super().close()
        for disk in self.disks.values():
            disk.unmount()
        for mount_point in self.small_disks.values():
            run_command("umount", str(mount_point))

    async def why_not_safe(self, nodes: Sequence[Node]) -> str | None:
        """Return which queues have not all their copies on these nodes; None if all have."""
        for node in nodes:
            status = await node.status()
            if status is None:
                return f"{node} does not answer"
            for group in status.groups[1:]:  # the catalog has copies on lost nodes, too
                if not _has_its_copies(group, nodes):
                    return f"group {group.group} has copies on {group.voters}"
        return None

    async def why_not_well(self) -> str | None:
        numbers = sorted(node.number for node in self.nodes)
        for node in self.nodes:
            status = await node.status()
            if status is None:
                return f"{node} does not answer"
            if status.phase != "serving":
                return f"{node} is {status.phase}"
            if sorted([*status.linked, node.number]) != numbers:
                return f"{node} has links to {status.linked} alone"
            for group in status.groups:
                if group.leader is None:
                    return f"{node} knows no leader of group {group.group}"
                # All nodes have the catalog, and no more than five of them vote on it.
                others = 0 if group.group else len(numbers) - len(group.voters)
                if len(group.learners) != others or not _has_its_copies(group, self.nodes):
                    return (
                        f"{node} has voters {group.voters} and learners {group.learners} in"
                        f" group {group.group}"
                    )
            if not await node.answers():
                return f"{node} does not greet clients"
        return None


def _has_its_copies(group: GroupHere, nodes: Sequence[Node]) -> bool:
    """Whether a group has as many copies as it is to have, on as many hosts as can be."""
    hosts = {node.number: node.host_number for node in nodes}
    wanted = wanted_copies(group.group, len(nodes), COPIES)
    there = {hosts[voter] for voter in group.voters if voter in hosts}
    return (
        len(group.voters) == wanted
        and hosts.keys() >= set(group.voters)
        and len(there) == min(wanted, len(set(hosts.values())))
    )


_DEFINITIONS: Final = {
    "users": [{"name": USER, "password": USER, "tags": "administrator"}],
    "permissions": [{"user": USER, "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}],
}
