"""Several processes for one node: each a member of the cluster with its share of the node.

The first has the data folder itself, as a node alone has it, and the others have folders in it.
They listen for clients at the same addresses, among which the kernel divides them, and for other
nodes at the ports behind the first's. What is set for the node is divided here, in one place:
parent and members read the same configuration.
"""

from __future__ import annotations

import dataclasses
import socket
from typing import Final

import trio

from leveret.node.configuration.sections import PROCESSES_MAX, NodeConfig, PeersSection
from leveret.node.configuration.units import AUTO
from leveret.node.machine.folder import folder_of, further
from leveret.node.members.membership import CREDENTIALS_FOLDER, Membership, membership_in
from leveret.transport import Address, ClusterCredentials

_ORIGIN: Final = "node.processes"


class TooFewProcesses(Exception):
    """The data folder has more members than are to run; the text says what to do."""


def numbers(config: NodeConfig, processors: int) -> list[int]:
    """Return which processes are to run on the configuration's data folder.

    Raises:
        TooFewProcesses: some of those that it has would be left out, with what only they have.
    """
    data_dir, wanted = config.node.data_dir, config.node.processes
    there = further(data_dir)
    if wanted == AUTO:
        wanted = max(min(processors, PROCESSES_MAX), 1 + len(there))
    if wanted <= len(there):
        first = membership_in(data_dir)
        name = first.name if first else config.node.name
        removals = (
            f"leveret ctl cluster remove {name}.{number} --data-dir {data_dir}"
            for number in reversed(there[wanted - 1 :])
        )
        raise TooFewProcesses(
            f"the data folder {data_dir} has data for {1 + len(there)} processes, but "
            f"node.processes is {wanted}; start the node with --processes {1 + len(there)}. "
            "If you want fewer processes, run this afterwards: " + "; ".join(removals)
        )
    free = (number for number in range(2, 2 + wanted) if number not in there)
    return sorted([1, *there, *(next(free) for _ in range(wanted - 1 - len(there)))])


def member_config(config: NodeConfig, number: int, processes: int) -> NodeConfig:
    """Return the configuration of one of a node's processes.

    For a further one the first must have been a member of its cluster once.

    Raises:
        CorruptJournal, OSError, TransportError: files of the data folder cannot be read.
    """
    folder = folder_of(config.node.data_dir, number)
    kept = membership_in(folder)
    origins = dict(config.origins)
    node = dataclasses.replace(
        config.node,
        data_dir=folder,
        processes=processes,
        memory_watermark=config.node.memory_watermark.share(processes),
    )
    listen = config.peers.listen
    peers = config.peers
    if number > 1:
        first = membership_in(config.node.data_dir)
        assert first is not None, "it has served clients before"
        name = config.node.name if config.origin("node.name") != "default" else first.name
        node = dataclasses.replace(
            node,
            id=1,
            name=f"{name}.{number}",
            host=node.host or name,
            join=None,
            definitions=None,
        )
        origins["node.name"] = _ORIGIN
        origins.pop("node.id", None)
        if kept is None:
            credentials = config.node.data_dir / CREDENTIALS_FOLDER
            token = node.token or ClusterCredentials.load(credentials).token
            node = dataclasses.replace(node, join=first.members[first.node], token=token)
        if config.origin("peers.listen") == "default":
            listen = first.listen or listen
        listen = listen._replace(port=listen.port + number - 1)
        # Those of the configuration certify the first; joining, this one gets its own.
        peers = dataclasses.replace(peers, tls_ca=None, tls_certificate=None, tls_key=None)
    return dataclasses.replace(
        config,
        node=node,
        peers=_listening(peers, listen, kept, origins),
        stream=config.stream.of_process(number),
        management=dataclasses.replace(
            config.management,
            # Who reads metrics reads those of each process.
            metrics_listen=tuple(
                at._replace(port=at.port + number - 1) for at in config.management.metrics_listen
            ),
        ),
        limits=dataclasses.replace(
            config.limits,
            connections=-(-config.limits.connections // processes),
            unauthenticated=-(-config.limits.unauthenticated // processes),
            in_flight_bytes_total=config.limits.in_flight_bytes_total // processes,
        ),
        origins=origins,
    )


def _listening(
    peers: PeersSection, listen: Address, kept: Membership | None, origins: dict[str, str]
) -> PeersSection:
    """Return where a process takes other nodes: as configured, else as its folder has it."""
    if "peers.listen" not in origins and kept is not None and kept.listen is not None:
        return peers
    origins.setdefault("peers.listen", _ORIGIN)
    return dataclasses.replace(peers, listen=listen)


class SharedPorts:
    """`transport.Sockets` whose addresses other processes of the same user may listen on, too."""

    def socket(self, family: int, type: int, proto: int) -> trio.socket.SocketType:  # noqa: A002
        """Return a new socket."""
        made = trio.socket.socket(family, type, proto)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        return made

    getaddrinfo = staticmethod(trio.socket.getaddrinfo)
