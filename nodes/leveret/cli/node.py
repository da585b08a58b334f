"""`leveret node`: one node, in this process or in several below it, until a signal stops it."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import click
import trio

from leveret.cli.exits import DataUnusable
from leveret.cli.failures import failure_of
from leveret.cli.lifetime import end_with_parent, stopped_by_signals
from leveret.cli.local.children import NODE_PROGRAM
from leveret.cli.local.free_ports import trouble_with
from leveret.cli.options import configuration_options, read_configuration
from leveret.cli.welcome import node_welcome
from leveret.management.http.ports import Ports, bind
from leveret.management.operations.controls import Controls
from leveret.management.operations.parts import NodeParts
from leveret.node.configuration.sections import NodeConfig
from leveret.node.configuration.sources import Flag
from leveret.node.endpoints import Endpoints
from leveret.node.logs import set_up_logging
from leveret.node.machine.folder import FolderUnusable, further, hold_folder
from leveret.node.members.membership import membership_in
from leveret.node.recent_log import keep_recent_events
from leveret.node.version import version
from leveret.server.processes import SharedPorts, member_config
from leveret.transport.identity import Address

GRACE_S = 1.0
"""The node itself keeps its stop timeout; so much later it is stuck, and ended."""
_FLAGS = {
    "id": "node.id",
    "name": "node.name",
    "data_dir": "node.data_dir",
    "listen": "amqp.listen",
    "cluster": "node.cluster",
    "join": "node.join",
    "token": "node.token",
    "peer_listen": "peers.listen",
    "token_file": "node.token_file",
    "processes": "node.processes",
    "log_level": "logging.level",
    "log_format": "logging.format",
}
"""The flags that stand for a setting, by their parameter's name."""


@click.command()
@configuration_options
@click.option("--data-dir", metavar="DIR", help="Data folder [default: .leveret/NAME].")
@click.option(
    "--listen", metavar="HOST:PORT,…", help="Address for clients [default: 127.0.0.1:5672]."
)
@click.option("--id", metavar="N", help="Number of this node in its cluster [default: 1].")
@click.option("--name", metavar="NAME", help="Name of this node [default: node-ID].")
@click.option(
    "--cluster", metavar="ID@HOST:PORT,…", help="All nodes of the cluster, and their addresses."
)
@click.option("--join", metavar="HOST:PORT", help="Join the cluster of this node.")
@click.option(
    "--peer-listen", metavar="HOST:PORT", help="Address for other nodes [default: as in --cluster]."
)
@click.option("--token-file", metavar="FILE", help="File with the cluster's token.")
@click.option("--token", metavar="HEX", help="The token itself, which other users may see.")
@click.option("--processes", metavar="N|auto", help="Number of processes [default: 1].")
@click.option("--log-level", metavar="LEVEL", help="debug, info, warning or error.")
@click.option("--log-format", metavar="FORMAT", help="text or json.")
@click.option("--parent", type=int, hidden=True)
@click.option("--process", type=int, hidden=True)
def node(
    config_file: Path | None,
    assignments: tuple[str, ...],
    parent: int | None,
    process: int | None,
    **flags: str | None,
) -> None:
    """Run one node, alone or as a member of a cluster.

    A single node keeps all confirmed messages after a crash. A cluster keeps them as long as more
    than half of its nodes survive.

    \b
    Examples:
      leveret node
      leveret node --listen 0.0.0.0:5672 --data-dir /var/lib/leveret
      leveret node --id 1 --cluster 1@127.0.0.1:25672,2@127.0.0.1:25673,3@127.0.0.1:25674 \\
                   --token-file token
      leveret node --processes auto
      leveret node --peer-listen 192.0.2.1:25672
      leveret node --join 192.0.2.1:25672 --token-file token --peer-listen 192.0.2.2:25672

    \b
    Exit codes:
      0   stopped by SIGTERM or Ctrl-C
      2   the configuration is wrong
      3   a port cannot be used
      4   the data folder is in use, unreadable or damaged
      70  internal failure, or the node did not stop in time
    """  # noqa: D301 - click's mark for lines that are kept as they are
    given = [
        Flag("--" + parameter.replace("_", "-"), name, flags[parameter])
        for parameter, name in _FLAGS.items()
        if flags[parameter] is not None
    ]
    read = partial(read_configuration, config_file, assignments, given)
    config = read()
    said = config.logging
    set_up_logging(said.level, format=said.format, color=said.color, process=process)
    if process is None and (config.node.processes != 1 or further(config.node.data_dir)):
        from leveret.cli.processes import run_processes  # noqa: PLC0415 - few need it

        run_processes(
            config,
            command=partial(_command_of_process, config_file, assignments, given),
            check=read,
            welcome=partial(_welcome_of_processes, config),
        )
        return
    keep_recent_events()
    if process is not None:
        config = _config_of_process(config, process)
    run(config, parent=parent, is_process=process is not None)


def _command_of_process(
    config_file: Path | None,
    assignments: Sequence[str],
    given: Sequence[Flag],
    number: int,
    processes: int,
) -> list[str]:
    """Return the command line of a node's process: that of the node, and which one it is."""
    command = list(NODE_PROGRAM)
    if config_file is not None:
        command += ["--config", str(config_file)]
    for assignment in assignments:
        command += ["--set", assignment]
    for flag in given:
        if flag.name != "node.processes":
            command += [flag.flag, str(flag.raw)]
    return [
        *command,
        *("--processes", str(processes), "--process", str(number), "--parent", str(os.getpid())),
    ]


def _config_of_process(config: NodeConfig, number: int) -> NodeConfig:
    try:
        return member_config(config, number, config.node.processes)
    except Exception as error:
        raise failure_of(error, config) from error


def _welcome_of_processes(
    config: NodeConfig,
    processes: Sequence[int],
    has_guest: bool,  # noqa: FBT001 - a callback
) -> str:
    """Return what people read when all processes of a node serve: where it is, as one."""
    amqp, management = config.amqp, config.management
    first = membership_in(config.node.data_dir)

    def pages(scheme: str, addresses: Sequence[Address]) -> list[str]:
        # The processes serve without the page where they cannot listen.
        used = [one for one in addresses if trouble_with(one, is_shared=True) is None]
        return [f"{scheme}://{address}/" for address in used]

    endpoints = Endpoints(
        amqp=amqp.listen,
        amqp_tls=amqp.tls_listen,
        mqtt=config.mqtt.listen,
        mqtt_tls=config.mqtt.tls_listen,
        stomp=config.stomp.listen,
        stomp_tls=config.stomp.tls_listen,
        stream=config.stream.listen,
        stream_tls=config.stream.tls_listen,
        management=(
            *pages("http", management.listen),
            *pages("https", management.tls_listen),
        ),
        peers=None if first is None else first.listen,
        member=first,
        has_guest=has_guest,
    )
    return node_welcome(config, endpoints, version=version(), pid=os.getpid(), processes=processes)


async def _serve_management(
    parts: NodeParts,
    controls: Controls,
    *,
    task_status: trio.TaskStatus[Sequence[str]] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve browsers and tools; clients are not kept waiting for the libraries for that."""

    def load() -> Callable[[NodeParts, Controls, Ports], Awaitable[None]]:
        from leveret.management.http.server import serve_ports  # noqa: PLC0415 - half a second

        return serve_ports

    with ExitStack() as held:
        ports = await bind(parts.config, held)
        task_status.started(ports.urls)
        serve_ports = await trio.to_thread.run_sync(load)
        await serve_ports(parts, controls, ports)


def run(config: NodeConfig, *, parent: int | None = None, is_process: bool = False) -> None:
    """Run a node until a signal stops it.

    parent: the process that this one must not outlive. is_process: that one runs several for the
        node, holds the data folder, and tells people where it is.

    Raises:
        Failure: it could not start, or failed later.
    """
    from leveret.server.application import run_node  # noqa: PLC0415 - the whole broker; only here
    from leveret.server.environment import REAL  # noqa: PLC0415 - likewise

    said = config.management
    is_managed = bool(said.listen or said.tls_listen or said.metrics_listen)
    outside = replace(
        REAL,
        management=_serve_management if is_managed else None,
        client_sockets=SharedPorts() if is_process else REAL.client_sockets,
    )
    if is_process:  # its parent's; a supervisor may send it to all
        signal.signal(signal.SIGHUP, signal.SIG_IGN)

    def on_ready(endpoints: Endpoints) -> None:
        if is_process:
            return
        welcome = node_welcome(
            config,
            endpoints,
            version=version(),
            pid=os.getpid(),
            shows_secrets=sys.stderr.isatty(),
        )
        # Where logs are for programs, standard error has nothing but JSON lines.
        if config.logging.format == "text":
            click.echo(welcome, file=sys.stderr)

    async def serve() -> None:
        token = trio.lowlevel.current_trio_token()
        with trio.CancelScope() as scope:
            stop = partial(token.run_sync_soon, scope.cancel, idempotent=True)
            within_s = config.node.stop_timeout_s + GRACE_S
            with stopped_by_signals(stop, within_s=within_s, is_patient=is_process):
                if parent is not None:
                    end_with_parent(parent)
                await run_node(config, on_ready=on_ready, outside=outside)

    try:
        with nullcontext() if is_process else hold_folder(config.node.data_dir):
            trio.run(serve)
    except FolderUnusable as error:
        raise DataUnusable(str(error)) from error
    except Exception as error:
        raise failure_of(error, config) from error
