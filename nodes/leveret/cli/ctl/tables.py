"""How `leveret ctl` shows what a node answered."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.console import Console, RenderableType
from rich.table import Table
from rich.text import Text

from leveret.cli.figures import bytes_text, count_text, duration_text, rate_text, short_count
from leveret.management.operations.replies import (
    ClusterStatus,
    CopiesMove,
    MemberSeen,
    NodeSeen,
    NodeStatus,
    Rebalanced,
)
from leveret.node.visible import visible


def new_console() -> Console:
    """Return a console for tables; in a file or a pipe, each row is one line."""
    console = Console(highlight=False, markup=False)
    if not console.is_terminal:
        console.width = 10_000
    return console


class _Table(Table):
    """A table whose cells show what clients chose, and do nothing else."""

    def add_row(self, *cells: RenderableType | None, **options: Any) -> None:  # noqa: ANN401 - rich's
        shown = (Text(visible(cell)) if isinstance(cell, str) else cell for cell in cells)
        super().add_row(*shown, **options)


def new_table(*titles: str) -> Table:
    """Return a table in the form that all have."""
    table = _Table(box=SIMPLE_HEAD, pad_edge=False)
    for title in titles:
        table.add_column(title, overflow="fold")  # a long name takes several lines
    return table


def node_table(status: NodeStatus) -> None:
    """Print one node."""
    led = [group.group for group in status.groups if group.role == "leader"]
    totals, rates = status.totals, status.rates
    rows: list[tuple[str, str | Text]] = [
        ("state", _phase(status.phase)),
        ("cluster", status.cluster),
        ("process", f"{status.pid}, up {duration_text(status.uptime_s)}"),
        ("version", status.version),
        *_optional("compiled", "yes" if status.is_compiled else ""),
        ("data", status.data_dir),
        ("clients", _places(status.amqp, status.amqp_tls)),
        *_optional("MQTT", _places(status.mqtt, status.mqtt_tls)),
        *_optional("STOMP", _places(status.stomp, status.stomp_tls)),
        *_optional("Streams", _places(status.stream, status.stream_tls)),
        ("nodes", status.peers or "none, this is a single node"),
        ("linked to", _numbers(status.linked)),
        *_optional("relayed", ", ".join(f"{n} through {via}" for n, via in status.relayed.items())),
        ("leads groups", _numbers(led)),
        ("alarms", Text(", ".join(status.alarms), style="red") if status.alarms else "none"),
        ("memory", _memory(status)),
        ("disk", f"{bytes_text(status.disk_free_bytes)} free"),
        *_optional("disk speed", "hangs or is very slow" if status.is_disk_slow else ""),
        ("disk alarm", f"below {bytes_text(status.disk_free_limit_bytes)} free"),
        ("connections", count_text(status.connections)),
        ("queues", f"{count_text(status.queues)} in the cluster"),
        ("ready here", f"{count_text(status.messages_ready)} messages"),
        ("unacked here", f"{count_text(status.messages_unacked)} messages"),
    ]
    rows += [
        (title, f"{rate_text(a_second)}, {count_text(total)} since the start")
        for title, a_second, total in (
            ("published", rates.published, totals.published),
            ("confirmed", rates.confirmed, totals.confirmed),
            ("delivered", rates.delivered, totals.delivered),
            ("settled", rates.settled, totals.settled),
        )
    ]
    if status.put_aside:
        rows.insert(0, ("skipped", Text(_put_aside(len(status.put_aside)), style="red")))
    table = Table.grid(padding=(0, 2))
    for title, text in rows:
        table.add_row(title, text)
    console = new_console()
    console.print(visible(f"Node {status.node}, {status.name}"))
    console.print(table)


def cluster_tables(status: ClusterStatus) -> None:
    """Print the nodes and the groups."""
    console = new_console()
    console.print(visible(f"Cluster {status.cluster}, as node {status.asked} sees it"))
    nodes = new_table("node", "name", "state", "leads groups", "clients", "version")
    for node in status.nodes:
        nodes.add_row(
            str(node.node),
            node.name,
            _state(node),
            _numbers(node.leads),
            ", ".join(node.addresses),
            node.version or "",
        )
    console.print(nodes)
    for node in status.nodes:
        for other, via in node.relayed.items():
            if node.name < other:
                text = f"{node.name} reaches {other} only through {via}. Check their network."
                console.print(Text(visible(text), style="yellow"))
    console.print(_format(status))
    if put_aside := max((node.put_aside for node in status.nodes), default=0):
        console.print(Text(_put_aside(put_aside), style="red"))
    groups = new_table("group", "leader", "term", "committed", "applied", "last", "members")
    for group in status.groups:
        groups.add_row(
            f"{group.group} (catalog)" if group.group == 0 else str(group.group),
            str(group.leader) if group.leader else Text("none", style="red"),
            str(group.term),
            str(group.commit_index),
            str(group.applied_index),
            str(group.last_index),
            Text(", ").join(map(_member, group.members)),
        )
    console.print(groups)
    console.print(
        "Marks after a member: -5 means five log entries behind, ? means no answer, * means no "
        "vote yet."
    )


def _put_aside(count: int) -> str:
    return (
        f"the cluster skipped {count} commands in its Raft log, because they cause an error on "
        "every node. This is a bug in Leveret. Please report it, and attach the files from "
        "aside/ in a node's data folder. Then delete these files"
    )


def _format(status: ClusterStatus) -> Text:
    """Return what the nodes have agreed on, and what an upgrade waits for."""
    newest = max((node.newest_format or 1 for node in status.nodes), default=1)
    if newest <= status.format:
        return Text(f"Format {status.format}, which all nodes support.")
    behind = [
        f"{node.name} ({node.version or ('silent' if node.is_up else 'down')})"
        for node in status.nodes
        if (node.newest_format or 1) < newest
    ]
    waits_for = f" To use format {newest}, upgrade {', '.join(behind)}."
    text = visible(f"Format {status.format}.{waits_for if behind else ''}")
    return Text(text, style="yellow")


def rebalanced_table(rebalanced: Rebalanced) -> None:
    """Print what a rebalance did."""
    console = new_console()
    for move in rebalanced.moved:
        console.print(f"group {move.group}: node {move.before} -> node {move.now}")
    for stay in rebalanced.failed:
        console.print(Text(visible(f"group {stay.group}: {stay.text}"), style="yellow"))
    leads = ", ".join(f"node {node} {count}" for node, count in rebalanced.leads.items())
    console.print(f"groups led: {leads}")


def copies_table(moves: list[CopiesMove]) -> None:
    """Print which groups are still to move."""
    console = new_console()
    if not moves:
        console.print("All replicas are in place.")
        return
    table = new_table("group", "replicas on nodes", "move to nodes")
    for move in moves:
        wanted = _numbers(move.wanted) if move.wanted else "others"
        table.add_row(str(move.group), _numbers(move.members), wanted)
    console.print(table)
    for reason in dict.fromkeys(move.waits_for for move in moves if move.waits_for):
        waiting = _numbers([move.group for move in moves if move.waits_for == reason])
        console.print(Text(f"Groups {waiting} have to wait: {reason}.", style="yellow"))


def _memory(status: NodeStatus) -> str:
    if status.memory_bytes is None:
        return "unknown"
    used = bytes_text(status.memory_bytes)
    if status.memory_limit_bytes is None:
        return used
    return f"{used}; alarm above {bytes_text(status.memory_limit_bytes)}"


def _state(node: NodeSeen) -> Text:
    if not node.is_up:
        return Text("down", style="red")
    if node.is_disk_slow:
        return Text("slow disk", style="red")
    return _phase(node.phase) if node.phase else Text("silent", style="yellow")


def _places(plain: Iterable[str], secured: Iterable[str]) -> str:
    return ", ".join([*plain, *(f"{at} (TLS)" for at in secured)])


def _optional(title: str, text: str) -> list[tuple[str, str]]:
    return [(title, text)] if text else []


def _phase(phase: str) -> Text:
    return Text(phase, style="green" if phase == "serving" else "yellow")


def _member(member: MemberSeen) -> Text:
    """Return a member in few characters, for there may be many: see the line below the table."""
    text = str(member.node) if member.is_voter else f"{member.node}*"
    if member.lag:
        text += f" -{short_count(member.lag)}"
    if member.role is None:
        return Text(f"{text} ?", style="red")
    return Text(text, style="yellow" if member.lag or not member.is_voter else "")


def _numbers(numbers: list[int]) -> str:
    return " ".join(map(str, numbers)) or "none"
