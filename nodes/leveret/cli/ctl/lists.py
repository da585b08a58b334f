"""`leveret ctl`: what is in the broker, and ending some of it."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Final

import click

from leveret.cli.ctl.target import VHOST, Target, asks
from leveret.management.click_commands import help_of
from leveret.management.operations.clients import (
    ChannelSeen,
    Closed,
    ConnectionSeen,
    ConsumerSeen,
    close_all_connections,
    list_clients,
)
from leveret.management.operations.entities import BindingSeen, ExchangeSeen, QueueSeen, list_queues
from leveret.management.operations.limits import list_user_limits, list_vhost_limits
from leveret.management.operations.processors import list_processors

SUBJECT: Final = "Queues, exchanges and clients"
PROCESSORS: Final = ("vhost", "name", "type", "source", "state", "node", "processed", "failed")
COUNTS: Final = frozenset(
    {
        "messages",
        "messages_ready",
        "messages_unacknowledged",
        "consumers",
        "message_bytes",
        "dead_letter_cycles",
        "state",
        "arrived",
        "arriving",
        "leaving",
    }
)
"""The columns for which the queues' leaders are asked."""


def columns_of(
    kind: type[
        QueueSeen | ExchangeSeen | BindingSeen | ConnectionSeen | ChannelSeen | ConsumerSeen
    ],
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add the argument with the columns to show; they are the fields of `kind`."""
    return click.argument(
        "columns", nargs=-1, type=click.Choice(kind.__struct_fields__), metavar="[COLUMN]..."
    )


@click.command("list_queues", help=help_of(list_queues.help))
@VHOST
@columns_of(QueueSeen)
@asks
def _list_queues(*, target: Target, vhost: str, columns: tuple[str, ...]) -> None:
    chosen = columns or (
        "name",
        "type",
        "messages_ready",
        "messages_unacknowledged",
        "messages",
        "consumers",
        "leader",
    )
    listed = target.do(list_queues, vhost=vhost, counts=not COUNTS.isdisjoint(chosen))
    target.show(listed.rows, chosen)
    target.warn_of(listed.silent, "the list lacks the message counts of some queues")


@click.command("list_connections")
@columns_of(ConnectionSeen)
@asks
def list_connections(*, target: Target, columns: tuple[str, ...]) -> None:
    """List the client connections of all nodes.

    \b
    Columns: pid user peer_host peer_port state channels name user_provided_name node vhost host
    port ssl timeout connected_at client_properties auth_mechanism channel_max frame_max recv_oct
    send_oct recv_rate send_rate protocol

    close_connection needs the pid. The state is running, blocked (by an alarm), closing, or
    sending (to a client that does not read).

    \b
    Examples:
      leveret ctl list_connections
      leveret ctl list_connections pid user vhost user_provided_name
    """  # noqa: D301
    listed = target.do(list_clients)
    chosen = columns or ("pid", "user", "peer_host", "peer_port", "state", "channels")
    if not columns and target.is_for_people:
        chosen = (*chosen, "protocol", "user_provided_name")
    target.show([client.connection for client in listed.rows], chosen)
    target.warn_of(listed.silent, "the list lacks some connections")


@click.command("list_channels")
@columns_of(ChannelSeen)
@asks
def list_channels(*, target: Target, columns: tuple[str, ...]) -> None:
    """List the channels of all connections.

    \b
    Columns: pid user consumer_count messages_unacknowledged connection number vhost confirm
    transactional prefetch_count global_prefetch_count

    \b
    Examples:
      leveret ctl list_channels
      leveret ctl list_channels pid confirm prefetch_count
    """  # noqa: D301
    listed = target.do(list_clients)
    rows = [channel for client in listed.rows for channel in client.channels]
    target.show(rows, columns or ("pid", "user", "consumer_count", "messages_unacknowledged"))
    target.warn_of(listed.silent, "the list lacks some channels")


@click.command("list_consumers")
@VHOST
@columns_of(ConsumerSeen)
@asks
def list_consumers(*, target: Target, vhost: str, columns: tuple[str, ...]) -> None:
    """List consumers.

    \b
    Columns: queue_name channel_pid consumer_tag ack_required prefetch_count priority exclusive
    vhost

    \b
    Examples:
      leveret ctl list_consumers
      leveret ctl list_consumers -p shop queue_name consumer_tag
    """  # noqa: D301
    listed = target.do(list_clients)
    consumers = [consumer for client in listed.rows for consumer in client.consumers]
    rows = [consumer for consumer in consumers if consumer.vhost == vhost]
    default = ("queue_name", "channel_pid", "consumer_tag", "ack_required", "prefetch_count")
    target.show(rows, columns or default)
    target.warn_of(listed.silent, "the list lacks some consumers")


@click.command("close_all_connections", help=help_of(close_all_connections.help))
@VHOST
@click.option("--global", "is_global", is_flag=True, help="In all virtual hosts.")
@click.argument("reason")
@asks
def _close_all_connections(*, target: Target, vhost: str, is_global: bool, reason: str) -> None:
    listed = target.do(
        close_all_connections,
        reason=reason,
        vhost=None if is_global else vhost,
    )
    count = sum(closed.connections for closed in listed.rows)
    target.say(Closed(connections=count), f"{count} connections are closing")
    target.warn_of(listed.silent, "some connections stay open")


@click.command("list_vhost_limits", help=help_of(list_vhost_limits.help))
@click.option("-p", "--vhost", metavar="VHOST", help="Only this virtual host.")
@asks
def _list_vhost_limits(*, target: Target, vhost: str | None) -> None:
    seen = target.do(list_vhost_limits, vhost=vhost)
    rows = [{"vhost": one.vhost, "limits": json.dumps(one.limits)} for one in seen]
    target.show(rows, ("vhost", "limits"))


@click.command("list_user_limits", help=help_of(list_user_limits.help))
@click.option("--user", metavar="USER", help="Only this user.")
@asks
def _list_user_limits(*, target: Target, user: str | None) -> None:
    seen = target.do(list_user_limits, user=user)
    rows = [{"user": one.user, "limits": json.dumps(one.limits)} for one in seen]
    target.show(rows, ("user", "limits"))


@click.command("list_processors", help=help_of(list_processors.help))
@VHOST
@asks
def _list_processors(*, target: Target, vhost: str) -> None:
    listed = target.do(list_processors, vhost=vhost)
    more = ("published", "last_error", "definition") if target.as_json else ()
    target.show(listed.rows, (*PROCESSORS, *more))
    target.warn_of(listed.silent, "the list lacks the statistics of some message processors")
