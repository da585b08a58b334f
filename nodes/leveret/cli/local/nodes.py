"""A cluster of node processes on this machine: its folder, its processes, their states."""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import shutil
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

import trio

from leveret.cli.exits import (
    KINDS,
    BadConfiguration,
    DataUnusable,
    Failure,
    InternalFailure,
    PortUnusable,
)
from leveret.cli.local.children import NODE_PROGRAM, POLL_S, Child, State, stop_children
from leveret.cli.local.free_ports import free_port, trouble_with
from leveret.cli.welcome import url_of
from leveret.node.configuration.sections import SETTINGS, StreamSection, environment_name
from leveret.transport.identity import Address
from leveret.transport.security import new_token, write_private

HOST = "127.0.0.1"
CLUSTER_FILE = "cluster.toml"
TOKEN_FILE = "token"  # noqa: S105 - a file's name
PEER_PORT_OFFSET = 20_000
MANAGEMENT_PORT_OFFSET = 10_000
PORT_STEP = 10
"""How far the ports that are proposed are from those that are taken."""
START_WITHIN_S = 60.0
STOP_WITHIN_S = 9.5
"""A node ends itself within 9 seconds; after this it is killed."""
RESTART_AFTER_S = 1.0
_PROTOCOL_HEADER = b"AMQP\x00\x00\x09\x01"
_TAIL_BYTES = 3000


@dataclass
class LocalNode(Child):
    """One node of the cluster, running or not."""

    id: int
    address: Address
    """Where it takes clients."""
    log: Path
    management: Address | None = None
    """Where it takes browsers and tools; None: as its environment says."""

    @property
    def name(self) -> str:
        return f"node-{self.id}"

    @property
    def url(self) -> str:
        return url_of(self.address)

    def log_tail(self) -> str:
        """Return the end of the node's log, indented."""
        try:
            text = self.log.read_bytes()[-_TAIL_BYTES:].decode(errors="replace")
        except OSError:
            return ""
        return "\n".join(f"    {line}" for line in text.splitlines()[-15:])


def prepare_folder(folder: Path, *, nodes: int, base_port: int, is_fresh: bool) -> None:
    """Write what the nodes of a local cluster share: `cluster.toml` and, once, the token.

    The caller holds the folder.

    Raises:
        BadConfiguration: the folder has a cluster of another size, or is not ours.
    """
    path = folder / CLUSTER_FILE
    if is_fresh and path.exists():
        _clear(folder)
    if path.exists():
        found = len(set(re.findall(r'"(\d+)@', path.read_text(errors="replace"))))
        if found != nodes:
            raise BadConfiguration(
                f"{folder} contains the data of a cluster of {found} nodes; use --nodes {found} "
                "to start that cluster, or choose another --data-dir. To delete the old data, use "
                "--fresh"
            )
    elif any(folder.glob("node-*")):
        raise BadConfiguration(
            f"{folder} contains node data that `leveret cluster` did not create; choose another "
            "--data-dir"
        )
    if not (folder / TOKEN_FILE).exists():
        write_private(folder / TOKEN_FILE, new_token().hex().encode() + b"\n")
    members = json.dumps([f"{i}@{HOST}:{_peer_port(base_port, i, nodes)}" for i in _ids(nodes)])
    text = (
        "# Made by `leveret cluster` at each start. To change a setting of all its nodes, set an\n"
        "# environment variable, such as LEVERET_LOGGING_LEVEL=debug.\n"
        f'[node]\ncluster = {members}\ntoken_file = "{TOKEN_FILE}"\n'
    )
    write_private(path, text.encode())


def _ids(nodes: int) -> range:
    return range(1, nodes + 1)


def _peer_port(base_port: int, number: int, nodes: int) -> int:
    """Return the port for other nodes: 20,000 above that for clients, or below at the end."""
    return _port_beside(base_port, PEER_PORT_OFFSET, number, nodes)


def _port_beside(base_port: int, offset: int, number: int, nodes: int) -> int:
    return base_port + (offset if base_port + offset + nodes <= 65536 else -offset) + number - 1


def _management(base_port: int, number: int, nodes: int) -> Address | None:
    """Return where a node is managed, 10,000 above its clients; None if the environment says it."""
    if environment_name("management.listen") in os.environ:
        return None
    return Address(HOST, _port_beside(base_port, MANAGEMENT_PORT_OFFSET, number, nodes))


def _stream_settings(number: int) -> list[str]:
    """Return the options that give a node its own ports, if the stream protocol is on."""
    given: dict[str, Any] = {}
    for field in fields(StreamSection):
        name = f"stream.{field.name}"
        with suppress(KeyError, ValueError):  # the node itself explains a wrong value
            given[field.name] = SETTINGS[name].parse(os.environ[environment_name(name)])
    own = StreamSection(**given).of_process(number)
    return [f"--set=stream.{key}={','.join(map(str, getattr(own, key)))}" for key in given]


def check_ports(base_port: int, nodes: int) -> None:
    """See that all ports of a local cluster are free.

    A node whose port is taken would find out by itself. But if a broker has it, that one answers
    in the node's place, and the cluster would look as if it were up.

    Raises:
        PortUnusable: one is not.
    """

    def needs(base: int) -> list[Address]:
        """Those of nodes for clients, then those for each other, then for their management."""
        peers = [Address(HOST, _peer_port(base, i, nodes)) for i in _ids(nodes)]
        managed = [_management(base, i, nodes) for i in _ids(nodes)]
        return [
            *(Address(HOST, base + i - 1) for i in _ids(nodes)),
            *peers,
            *(address for address in managed if address is not None),
        ]

    for place, address in enumerate(needs(base_port)):
        number = trouble_with(address)
        if number is None:
            continue
        name = f"node-{place % nodes + 1}"
        port_kind = ("AMQP", "cluster", "management")[place // nodes]
        other = free_port(base_port, step=PORT_STEP, needs=needs)
        raise PortUnusable(
            f"{name} cannot open its {port_kind} port {address}: {os.strerror(number)}. Stop the "
            "program that uses the port (perhaps RabbitMQ, or another cluster), or run: "
            f"leveret cluster --port {other}"
        )


def _clear(folder: Path) -> None:
    """Delete the files of an earlier local cluster, and nothing else."""
    for path in folder.glob("node-*"):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
    for name in (CLUSTER_FILE, TOKEN_FILE):
        (folder / name).unlink(missing_ok=True)


class LocalCluster:
    """The node processes of one folder. `watch` must run while they do."""

    def __init__(
        self,
        folder: Path,
        *,
        nodes: int,
        base_port: int,
        restarts: bool,
        note: Callable[[str], None],
        program: Sequence[str] = NODE_PROGRAM,
    ) -> None:
        """Take what to run; nothing is started yet.

        restarts: start a node again by itself, a second after it ended.
        note: called with a line for people whenever something happened.
        program: the command line of a node, before its flags.
        """
        self.folder = folder
        self.nodes = [
            LocalNode(
                i,
                Address(HOST, base_port + i - 1),
                folder / f"node-{i}.log",
                _management(base_port, i, nodes),
            )
            for i in _ids(nodes)
        ]
        self._restarts = restarts
        self._note = note
        self._program = list(program)

    @property
    def urls(self) -> list[str]:
        return [node.url for node in self.nodes]

    @property
    def pages(self) -> list[str]:
        """The URLs of the nodes' management."""
        return [f"http://{node.management}/" for node in self.nodes if node.management is not None]

    def start(self, node: LocalNode) -> None:
        """Start the process of a node that is down.

        Raises:
            DataUnusable: its log cannot be written.
        """
        command = [
            *self._program,
            *("--config", str(self.folder / CLUSTER_FILE)),
            *("--id", str(node.id), "--name", node.name),
            *("--data-dir", str(self.folder / node.name), "--listen", str(node.address)),
            *("--parent", str(os.getpid())),
        ]
        if node.management is not None:
            command += ["--set", f"management.listen={node.management}"]
        command += _stream_settings(node.id)
        try:
            log = node.log.open("ab")
        except OSError as error:
            raise DataUnusable(
                f"the log file {node.log} cannot be opened: {error.strerror}; correct the "
                "permissions of the data folder or choose another one with --data-dir"
            ) from error
        with log:
            node.launch(command, log)
        self._note(f"{node.name} starting (process {node.pid})")

    def kill(self, node: LocalNode) -> None:
        """End a node's process by SIGKILL; `watch` sees it end."""
        if node.process is not None:
            self._note(f"kill -9 {node.pid} ({node.name})")
            node.process.kill()

    def down(self) -> list[LocalNode]:
        """Return the nodes that are down."""
        return [node for node in self.nodes if node.state is State.DOWN]

    async def watch(self) -> None:
        """Follow the processes for ever: see them end, see them answer, restart if asked."""
        while True:
            for node in self.nodes:
                self._see_end(node)
                if node.state is State.STARTING and await _answers(node.address):
                    node.state = State.UP
                    self._note(f"{node.name} up on {node.address} (process {node.pid})")
            if self._restarts:
                for node in self.down():
                    if trio.current_time() - node.down_since >= RESTART_AFTER_S:
                        self.start(node)
            await trio.sleep(POLL_S)

    def _see_end(self, node: LocalNode) -> None:
        was_starting = node.state is State.STARTING
        code = node.see_end()
        if code is None:
            return
        where = "" if code < 0 else f", see {node.log}"
        self._note(f"{node.name} down ({node.ending}{where})")
        if was_starting and code >= 0:
            raise _start_failure(node, code)

    async def until_up(self, nodes: Sequence[LocalNode]) -> None:
        """Wait until the nodes answer clients.

        Raises:
            Failure: one did not within a minute, or died and nobody starts it again.
        """
        with trio.move_on_after(START_WITHIN_S):
            while any(node.state is not State.UP for node in nodes):
                for node in nodes:
                    if node.state is State.DOWN and not self._restarts:
                        raise InternalFailure(
                            f"{node.name} exited while it was starting ({node.ending}). These are "
                            f"the last lines of {node.log}:\n{node.log_tail()}"
                        )
                await trio.sleep(POLL_S)
            return
        silent = next(node for node in nodes if node.state is not State.UP)
        raise InternalFailure(
            f"{silent.name} did not answer within {START_WITHIN_S:g} s. These are the last lines "
            f"of {silent.log}:\n{silent.log_tail()}"
        )

    async def stop(self) -> None:
        """Stop all nodes by SIGTERM, and kill those that take too long; a checkpoint."""
        for node in await stop_children(self.nodes, STOP_WITHIN_S):
            self._note(f"{node.name} did not stop within {STOP_WITHIN_S:g} s: killed")


def _start_failure(node: LocalNode, code: int) -> Failure:
    kind = KINDS.get(code, InternalFailure)
    log = f"the end of {node.log}:\n{node.log_tail()}"
    if not code:  # so ends one that was removed
        return kind(
            f"{node.name} exited right after it started. If it was removed from the cluster, run "
            "`leveret cluster --fresh`. This deletes the old data and starts a new cluster; "
            f"{log}"
        )
    return kind(f"{node.name} ended with code {code}; {log}")


async def _answers(address: Address) -> bool:
    """Say whether a node answers a protocol header with the first octet of a frame."""
    with trio.move_on_after(1), contextlib.suppress(OSError):
        probe = trio.socket.socket(socket.AF_INET)
        with probe:
            await probe.connect(tuple(address))
            await probe.send(_PROTOCOL_HEADER)
            return await probe.recv(1) == b"\x01"
    return False


def pick(nodes: Sequence[LocalNode]) -> LocalNode | None:
    """Return one of the nodes that are up, by chance; None if none is."""
    up = [node for node in nodes if node.state is State.UP]
    return secrets.choice(up) if up else None
