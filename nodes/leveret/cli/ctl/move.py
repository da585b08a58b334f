"""`leveret ctl move_from_rabbitmq`, which moves a running RabbitMQ into this cluster.

The command only directs the move. Shovels in the cluster move the messages, so they keep flowing if
the command is interrupted, and a second run continues where the first one stopped.
"""

from __future__ import annotations

import base64
import http.client
import json
from collections import defaultdict
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any, Final, NamedTuple, cast
from urllib.parse import quote, unquote, urlsplit

import click
import msgspec
import trio
import xxhash
from rich.console import Group, RenderableType
from rich.live import Live
from rich.text import Text

from leveret.amqp.fields import SHORTSTR_MAX
from leveret.broker.stream_arguments import OFFSET_ARGUMENT
from leveret.cli.ctl.definitions import import_file_contents
from leveret.cli.ctl.tables import new_console, new_table
from leveret.cli.ctl.target import CtlTarget, custom_command, flag_option
from leveret.cli.exits import BadConfiguration, OperationFailed
from leveret.client import blocking
from leveret.client.errors import ClientError, NotFound
from leveret.links import LINK_COMPONENTS, SHOVEL
from leveret.links.plan import PURPOSE_ARGUMENT
from leveret.management.operations.links import (
    LinkInfo,
    delete_shovel,
    list_links,
    set_link_parameter,
)
from leveret.management.operations.queues.listing import list_queues
from leveret.node.escaping import escape_invisible

SUBJECT: Final = "Definitions and back-ups"
SHOVEL_PREFIX: Final = "from RabbitMQ: "
CONNECTION_NAME: Final = "leveret ctl move_from_rabbitmq"
POLL_INTERVAL_S: Final = 1.0
QUIET_POLLS: Final = 8
"""How often in a row RabbitMQ must look unused. It lists a new connection only after 5 s."""
DEFINITIONS_POLLS: Final = 10
"""How many polls pass between two checks for new queues and bindings."""
TIMEOUT_S: Final = 60.0
STREAM_TIMEOUT_S: Final = 20.0
ROWS_SHOWN_MAX: Final = 20
CLIENTS_SHOWN_MAX: Final = 5
_TOPOLOGY: Final = ("vhosts", "exchanges", "queues", "bindings")


class RabbitMqUnavailable(OperationFailed):
    """RabbitMQ doesn't answer."""


class RabbitMq:
    """The broker to move away from."""

    def __init__(self, url: str, amqp_address: str | None) -> None:
        try:
            parts = urlsplit(url.strip())
            host, self._port = parts.hostname, parts.port
        except ValueError:
            host = None
        if not host or parts.scheme not in {"http", "https"} or "@" in parts.path:
            raise BadConfiguration(
                "write the address of RabbitMQ's management API as http://USER@HOST:15672. In a "
                "password, write / as %2F and @ as %40"
            )
        self._host, self._is_secure = host, parts.scheme == "https"
        self._prefix = parts.path.rstrip("/").removesuffix("/api")
        user = unquote(parts.username or "guest")
        password = unquote(parts.password or "") or click.prompt(
            f"Password of {user} at RabbitMQ", hide_input=True, err=True
        )
        self._authorization = f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}"
        address = amqp_address or self._find_amqp_address()
        scheme, _, rest = address.strip().rpartition("://")
        hosts, _, self._query = rest.partition("?")
        login = f"{quote(user, safe='')}:{quote(password, safe='')}"
        self._amqp = f"{scheme or 'amqp'}://{login}@{hosts.rpartition('@')[2].partition('/')[0]}"

    def _find_amqp_address(self) -> str:
        # Don't send the password in the clear if the user has chosen TLS.
        scheme, protocol = ("amqps", "amqp/ssl") if self._is_secure else ("amqp", "amqp")
        for listener in self.get("overview").get("listeners", ()):
            if listener.get("protocol") == protocol:
                host = f"[{self._host}]" if ":" in self._host else self._host
                return f"{scheme}://{host}:{listener['port']}"
        raise BadConfiguration(f"RabbitMQ lists no {scheme} port; name one with --amqp")

    def uri(self, vhost: str) -> str:
        """Return the AMQP URI of a virtual host, with the password."""
        return f"{self._amqp}/{quote(vhost, safe='')}?{self._query}".removesuffix("?")

    def get(self, path: str) -> Any:  # noqa: ANN401 - any JSON
        """Return the answer of the management API."""
        kind = http.client.HTTPSConnection if self._is_secure else http.client.HTTPConnection
        connection = kind(self._host, self._port, timeout=TIMEOUT_S)
        try:
            headers = {"Authorization": self._authorization}
            connection.request("GET", f"{self._prefix}/api/{path}", headers=headers)
            response = connection.getresponse()
            if response.status == http.HTTPStatus.UNAUTHORIZED:
                raise OperationFailed(
                    "RabbitMQ refused the login. Check the password, and that the user has the "
                    "tag administrator"
                )
            if response.status == http.HTTPStatus.OK:
                return json.loads(response.read())
            problem = f"status {response.status}"
        except (OSError, ValueError, http.client.HTTPException) as error:
            problem = getattr(error, "strerror", None) or "this is not its management port"
        finally:
            connection.close()
        raise RabbitMqUnavailable(f"RabbitMQ's API at {self._host} doesn't answer: {problem}")

    def list_clients(self) -> list[str]:
        """Describe each connection that isn't part of the move."""
        clients = []
        for one in self.get("connections"):
            name = str(dict(one.get("client_properties") or {}).get("connection_name") or "")
            is_own_link = str(one.get("protocol")).startswith("Direct")
            if not is_own_link and not name.startswith(
                (CONNECTION_NAME, f"Shovel {SHOVEL_PREFIX}")
            ):
                client = f"{name or one.get('user')} at {one.get('peer_host')}"
                clients.append(escape_invisible(client))
        return clients

    def count_delayed(self) -> int:
        """Return how many messages wait in exchanges of the plug-in for delayed messages."""
        return sum(int(one.get("messages_delayed") or 0) for one in self.get("exchanges"))


class QueueProgress(NamedTuple):
    """How far the move of one queue is. `left` is None if it is unknown."""

    vhost: str
    queue: str
    left: int | None
    moved: int
    state: str
    is_done: bool = False


def shovel_name(queue: str) -> str:
    """Return the name of the shovel that moves a queue."""
    name = SHOVEL_PREFIX + queue
    if len(name.encode()) <= SHORTSTR_MAX:
        return name
    return SHOVEL_PREFIX + xxhash.xxh3_64_hexdigest(queue.encode())


class Move:
    """Copies definitions, starts a shovel for each queue, and watches the queues run empty."""

    def __init__(self, target: CtlTarget, rabbitmq: RabbitMq, *, is_eager: bool) -> None:
        self._target = target
        self._rabbitmq = rabbitmq
        self._is_eager = is_eager
        self._definitions: dict[str, Any] = {}
        self._queues: dict[tuple[str, str], bool] = {}
        """Whether each queue is a stream, by virtual host and name."""
        self._stream_ends: dict[tuple[str, str], tuple[int, int]] = {}
        """The length of each stream when it was last read, and the offset that was near its end."""
        self._connections: dict[str, blocking.Connection] = {}
        self._channels: dict[str, blocking.Channel] = {}
        self._started: set[tuple[str, str]] = set()
        self._stacks: defaultdict[str, ExitStack] = defaultdict(ExitStack)

    def close(self) -> None:
        """Close the connections to RabbitMQ."""
        for stack in self._stacks.values():
            with suppress(ClientError):
                stack.close()

    @property
    def has_delayed_exchanges(self) -> bool:
        """Whether RabbitMQ may hold messages that aren't in any queue yet."""
        return any(one["type"] == "x-delayed-message" for one in self._definitions["exchanges"])

    def copy_definitions(self) -> None:
        """Import everything at first, and later the topology that clients have added since."""
        new, old = self._rabbitmq.get("definitions"), self._definitions
        # Whoever owns a temporary queue declares it again after switching.
        skipped = {
            (kind, one["vhost"], one["name"])
            for kind in ("queue", "exchange")
            for one in new[f"{kind}s"]
            if _is_temporary(kind, one)
        }
        for kind in ("queue", "exchange"):
            new[f"{kind}s"] = [one for one in new[f"{kind}s"] if not _is_temporary(kind, one)]
        new["bindings"] = [
            one
            for one in new["bindings"]
            if (one["destination_type"], one["vhost"], one["destination"]) not in skipped
            and ("exchange", one["vhost"], one["source"]) not in skipped
        ]
        if old:
            added = {part: _added(old[part], new[part]) for part in _TOPOLOGY}
        else:
            # RabbitMQ's own links keep running there until the end. Here they would run twice.
            others = [p for p in new["parameters"] if p["component"] not in LINK_COMPONENTS]
            added = new | {"parameters": others}
        if any(added.values()):
            self._import(added)
        self._definitions = new
        self._queues = {
            (q["vhost"], q["name"]): dict(q.get("arguments") or {}).get("x-queue-type") == "stream"
            for q in new["queues"]
        }

    def _import(self, definitions: dict[str, Any]) -> None:
        result = import_file_contents(self._target, json.dumps(definitions).encode(), "RabbitMQ")
        for refused in result.refused:
            self._target.warn(f"refused: {escape_invisible(refused)}")

    def poll(self) -> list[QueueProgress]:
        """Start the shovels that are due, and return the progress of each queue."""
        links = self._links()
        consumers = {
            (vhost, one.name): one.consumers
            for vhost in {vhost for vhost, _ in self._queues}
            for one in self._target.invoke(list_queues, vhost=vhost).rows
        }
        return [
            self._poll_queue(*key, links.get((key[0], shovel_name(key[1]))), consumers.get(key))
            for key in sorted(self._queues)
        ]

    def _poll_queue(
        self, vhost: str, queue: str, link: LinkInfo | None, consumers_here: int | None
    ) -> QueueProgress:
        progress = partial(QueueProgress, vhost, queue)
        moved, is_stream = link.forwarded if link else 0, self._queues[vhost, queue]
        try:
            there = self._channel(vhost).declare_queue(queue, passive=True)
            left = there.message_count
            if is_stream and left:
                offset = -1 if link is None or link.stream_offset is None else link.stream_offset
                left = min(left, max(self._find_stream_end(vhost, queue, left) - offset, 0))
        except ClientError as error:
            self._channels.pop(vhost, None)
            with suppress(ClientError):
                self._stacks[vhost].close()
            if isinstance(error, NotFound) and "no queue" in error.reply_text:
                return progress(0, moved, "deleted at RabbitMQ", is_done=True)
            return progress(None, moved, " ".join(str(error).split()))
        left += link.pending if link else 0
        is_due = is_stream or self._is_eager or consumers_here or not there.consumer_count
        if link is None and not is_due:
            return progress(left, 0, "waits for its consumers to switch", is_done=not left)
        if link is None or (vhost, queue) not in self._started:  # the password may have changed
            self._start_shovel(vhost, queue)
        if link is None or link.state != "running" or link.reason:
            return progress(left, moved, (link and link.reason) or "starting")
        if link.is_blocked:
            return progress(left, moved, "blocked by an alarm here")
        if left:
            return progress(left, moved, "moving")
        return progress(left, moved, "up to date", is_done=True)

    def _find_stream_end(self, vhost: str, stream: str, length: int) -> int:
        """Return an offset in a stream's last chunk, or -1 if the stream has no message.

        Its length doesn't say where it ends: retention lowers it, and stored offsets raise it.
        """
        known_length, end = self._stream_ends.get((vhost, stream), (0, -1))
        if length != known_length:
            with self._connections[vhost].channel(confirms=False) as channel:
                last = channel.consume(
                    stream, prefetch=1, offset="last", timeout_s=STREAM_TIMEOUT_S
                )
                message = next(last, None)
            end = -1 if message is None else cast("int", message.headers[OFFSET_ARGUMENT])
            self._stream_ends[vhost, stream] = length, end
        return end

    def _channel(self, vhost: str) -> blocking.Channel:
        if vhost not in self._channels:
            # A robust connection would wait for RabbitMQ in silence, and freeze the display.
            connection = blocking.connect(
                self._rabbitmq.uri(vhost), robust=False, name=CONNECTION_NAME, timeout_s=TIMEOUT_S
            )
            self._connections[vhost] = self._stacks[vhost].enter_context(connection)
            self._channels[vhost] = connection.channel(confirms=False)
        return self._channels[vhost]

    def _start_shovel(self, vhost: str, queue: str) -> None:
        is_stream = self._queues[vhost, queue]
        definition = {
            "src-uri": self._rabbitmq.uri(vhost),
            "src-queue": queue,
            "src-predeclared": True,
            # Consumers that are still at RabbitMQ come first.
            "src-consumer-args": {"x-stream-offset": "first"} if is_stream else {"x-priority": -1},
            "dest-uri": f"amqp:///{quote(vhost, safe='')}",
            "dest-queue": queue,
            "dest-predeclared": True,
            "dest-keep-routing": True,
            "reconnect-delay": 1,
        }
        name, value = shovel_name(queue), json.dumps(definition)
        self._target.invoke(
            set_link_parameter, vhost=vhost, component=SHOVEL, name=name, value=value
        )
        self._started.add((vhost, queue))

    def _links(self) -> dict[tuple[str, str], LinkInfo]:
        rows = self._target.invoke(list_links, vhost=None).rows
        return {
            (one.vhost, one.name): one
            for one in rows
            if one.type == "shovel" and one.name.startswith(SHOVEL_PREFIX)
        }

    def delete_shovels(self) -> None:
        """Delete the move's shovels."""
        for vhost, name in self._links():
            self._target.invoke(delete_shovel, vhost=vhost, name=name)

    def copy_links(self) -> int:
        """Import RabbitMQ's own shovels and upstreams, and return how many there are."""
        links = [p for p in self._definitions["parameters"] if p["component"] in LINK_COMPONENTS]
        if links:
            self._import({"parameters": links})
        return len(links)


def _is_temporary(kind: str, entry: dict[str, Any]) -> bool:
    """Return whether a queue or an exchange belongs to a link, or a queue to its consumers."""
    is_of_link = PURPOSE_ARGUMENT in (entry.get("arguments") or {})
    return is_of_link or (kind == "queue" and bool(entry.get("auto_delete")))


def _added(old: list[Any], new: list[Any]) -> list[Any]:
    encode = partial(msgspec.json.encode, order="sorted")
    known = set(map(encode, old))
    return [one for one in new if encode(one) not in known]


def _summary(queues: list[QueueProgress], clients: list[str], delayed: int) -> str:
    done, left = sum(one.is_done for one in queues), sum(one.left or 0 for one in queues)
    text = (
        f"{done:,} of {len(queues):,} queues up to date; {sum(one.moved for one in queues):,} "
        f"messages moved, {left:,} left; "
    )
    if delayed:
        text += f"{delayed:,} still delayed in RabbitMQ's exchanges; "
    names = sorted(set(clients))
    if len(names) > CLIENTS_SHOWN_MAX:
        names[CLIENTS_SHOWN_MAX:] = ["…"]
    return f"{text}connections to RabbitMQ: {len(clients):,}" + (
        f" ({', '.join(names)})" if names else ""
    )


def _render(queues: list[QueueProgress], summary: str) -> RenderableType:
    table = new_table("vhost", "queue", "left", "moved", "state")
    for one in sorted(queues, key=lambda one: (one.is_done, -(one.left or 0)))[:ROWS_SHOWN_MAX]:
        left = "" if one.left is None else f"{one.left:,}"
        table.add_row(one.vhost, one.queue, left, f"{one.moved:,}", one.state)
    return Group(table, Text(f"\n{summary}"))


def _watch(target: CtlTarget, rabbitmq: RabbitMq, move: Move) -> list[QueueProgress]:
    """Show the progress until RabbitMQ is empty and unused."""
    console, quiet_polls, polls = new_console(), 0, 0
    queues: list[QueueProgress] = []
    shown: set[str] = set()
    is_live = target.is_table_output and console.is_terminal
    with ExitStack() as stack:
        live = stack.enter_context(Live(console=console, auto_refresh=False)) if is_live else None
        while quiet_polls < QUIET_POLLS:
            polls += 1
            try:
                if polls % DEFINITIONS_POLLS == 0 or quiet_polls == QUIET_POLLS - 1:
                    move.copy_definitions()
                # Ask the API first. If RabbitMQ is down, each queue would wait for its own timeout.
                clients = rabbitmq.list_clients()
                before, queues = queues, move.poll()
                delayed = rabbitmq.count_delayed() if move.has_delayed_exchanges else 0
                summary = _summary(queues, clients, delayed)
                is_done = queues == before and all(one.is_done for one in queues)
                is_quiet = is_done and not clients and not delayed
            except RabbitMqUnavailable as error:
                summary, is_quiet = str(error), False
            quiet_polls = quiet_polls + 1 if is_quiet else 0
            if live is not None:
                live.update(_render(queues, summary), refresh=True)
            elif target.is_table_output:  # a log gets what has changed
                lines = [f"{one.queue!r} in {one.vhost!r}: {one.state}" for one in queues]
                target.print_lines(None, [one for one in (*lines, summary) if one not in shown])
                shown = {*lines, summary}
            trio.run(trio.sleep, POLL_INTERVAL_S)
    return queues


@custom_command(
    set_link_parameter,
    click.Argument(["url"]),
    click.Option(
        ["--amqp"],
        metavar="ADDRESS",
        help="RabbitMQ's AMQP port, as HOST:PORT or amqps://HOST:PORT [default: ask RabbitMQ].",
    ),
    flag_option("--all-at-once", "Also move the queues whose consumers still use RabbitMQ."),
    omitted_arguments=("vhost", "component", "name", "value"),
    has_quiet=True,
)
def move_from_rabbitmq(target: CtlTarget, url: str, amqp: str | None, *, all_at_once: bool) -> None:
    """Move the definitions, queues and streams of a running RabbitMQ here.

    URL is RabbitMQ's management API, with an administrator's name. While the command runs,
    switch your consumers to Leveret, and then your publishers. It ends when RabbitMQ is empty
    and has no clients. If you interrupt it, messages keep moving; run it again to finish.

    Examples:
      leveret ctl move_from_rabbitmq http://admin@rabbit.example.com:15672
    """
    rabbitmq = RabbitMq(url, amqp)
    move = Move(target, rabbitmq, is_eager=all_at_once)
    move.copy_definitions()
    try:
        with closing(move):
            queues = _watch(target, rabbitmq, move)
    except KeyboardInterrupt:
        target.warn(
            "the move isn't complete. Messages keep moving; run the command again to finish"
        )
        raise
    move.delete_shovels()
    links = move.copy_links()
    text = f"The move of {len(queues):,} queues is complete. You can stop RabbitMQ"
    if links:
        text += " now: its shovels and upstreams are set here, too"
    target.print_result({"queues": len(queues), "links": links}, f"{text}.")
