"""Leveret beside RabbitMQ, as one client program sees them: the same program for any AMQP broker.

One durable queue, persistent messages, publisher confirms in a window, manual acknowledgements
with a prefetch.  Producer and consumer are processes of their own that speak AMQP through
`leveret.amqp` over plain blocking sockets, so that the client costs little and the same for all.

    make bench

starts both brokers, with one node and then with three, and has them take turns at each load.  It
prints the table, and saves it with its plot in `docs/reference/figures.md`.  To compare with a
RabbitMQ that isn't Debian's, put it first on the PATH, or pass its folder:

    make bench ARGS="--rabbitmq /opt/rabbitmq/sbin"

    python tests/benchmarks/bench_brokers.py amqp://127.0.0.1:5672 [amqp://…] --window 1000 \
        --seconds 8 --size 1024 [--quorum] [--pids 12,13]

measures a broker that is there.  With several addresses the producer uses the first one, the
consumer the last.  CPU is that of `--pids` (the broker's processes), a message published and
consumed.

    python tests/benchmarks/bench_brokers.py --declares 1000

has both brokers declare as many replicated queues, by 20 connections that wait for each answer.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import select
import signal
import socket
import struct
import sys
import tempfile
import time
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from urllib.parse import urlsplit

import trio

sys.path.insert(0, str(Path(__file__).parents[2]))

from chaos.cluster import LeveretCluster
from chaos.machine.hosts import LoopbackHosts
from chaos.process_cluster import ProcessCluster
from chaos.rabbitmq import PROGRAM, RabbitCluster
from leveret.amqp import (
    Ack,
    ClientConnection,
    Delivery,
    Event,
    Method,
    MethodReceived,
    spec,
)
from leveret.amqp.properties import Properties
from tests.benchmarks.comparison import (
    LEVERET,
    LOADS,
    RABBITMQ,
    Load,
    Measured,
    Row,
    save,
    table_of,
)

QUEUE = "bench"
PREFETCH = 200
DECLARERS = 20
BATCH = 256
"""Messages that the producer writes at once."""
SILENCE_S = 30.0
"""A broker that says nothing for so long has failed."""
START_WITHIN_S = 120.0
TOTAL_S = 13 * 60.0
"""Nothing is begun any more after this, so that the end comes within 15 minutes."""
DEFAULTS = (
    "storage.segment_bytes=64MiB",
    "storage.reserve_bytes=64MiB",
    "consensus.snapshot_entries=20000",
)
"""What the nodes of the chaos suite have smaller."""
SETTLE_S = 12.0
"""After a start: leaders are spread, caches are filled."""
STAMP = struct.Struct(">d")
"""When a message was sent; the start of its body."""
TICKS = os.sysconf("SC_CLK_TCK")


class Client:
    """A blocking connection with one channel."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        user = (parts.username or "guest").encode()
        self.socket = socket.create_connection((parts.hostname, parts.port or 5672))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.protocol = ClientConnection(delivery_type=Delivery)
        self.events: list[Event] = []
        self.socket.sendall(self.protocol.begin())
        self.version = self.expect(spec.ConnectionStart).server_properties["version"]
        self.send_frame(
            0,
            spec.ConnectionStartOk(
                client_properties={},
                mechanism="PLAIN",
                response=b"\0" + user + b"\0" + user,
                locale="en_US",
            ),
        )
        tune = self.expect(spec.ConnectionTune)
        assert isinstance(tune, spec.ConnectionTune)
        self.send_frame(0, _tune_ok(tune))
        self.send_frame(0, spec.ConnectionOpen(virtual_host="/"))
        self.expect(spec.ConnectionOpenOk)
        self.send_frame(1, spec.ChannelOpen())
        self.expect(spec.ChannelOpenOk)

    def send_frame(self, channel: int, method: Method) -> None:
        self.socket.sendall(self.protocol.send_method(channel, method))
        self.events += self.protocol.receive_data(b"")

    def receive(self) -> list[Event]:
        events, self.events = self.events, []
        while not events:
            data = self.socket.recv(1 << 18)
            if not data:
                raise ConnectionError("the broker closed the connection")
            events = self.protocol.receive_data(data)
        return events

    def expect(self, kind: type[Method]) -> Method:
        while True:
            events = self.receive()
            event = events.pop(0)
            self.events = events + self.events
            if isinstance(event, MethodReceived) and isinstance(event.method, kind):
                return event.method
            raise ConnectionError(f"expected {kind.__name__}, got {event}")


def _tune_ok(tune: spec.ConnectionTune) -> Method:
    return spec.ConnectionTuneOk(
        channel_max=tune.channel_max, frame_max=tune.frame_max, heartbeat=0
    )


def declare(url: str, load: Load, *, quorum: bool) -> None:
    client = Client(url)
    client.send_frame(1, spec.QueueDelete(queue=QUEUE))
    client.expect(spec.QueueDeleteOk)
    is_quorum = quorum and load.is_durable
    arguments = {"x-queue-type": "quorum"} if is_quorum else {}
    if not load.is_synced:
        arguments["x-durability"] = "written"
    client.send_frame(
        1, spec.QueueDeclare(queue=QUEUE, durable=load.is_durable, arguments=dict(arguments))
    )
    client.expect(spec.QueueDeclareOk)
    client.socket.close()


def produce(url: str, load: Load, until: float, pipe: Connection) -> None:
    """Publish as `load` says; report the count and confirm latencies (s)."""
    client = Client(url)
    client.socket.settimeout(SILENCE_S)
    if load.window:
        client.send_frame(1, spec.ConfirmSelect())
        client.expect(spec.ConfirmSelectOk)
    header = Properties(delivery_mode=2 if load.is_durable else 1).encode(load.size)
    publish = spec.BasicPublish(exchange="", routing_key=QUEUE)
    # The frames are made once. Only the time at the start of the body changes.
    frames = bytearray(client.protocol.send_content(1, publish, header, os.urandom(load.size)))
    body_at = len(frames) - 1 - load.size
    every = 1 if load.window == 1 or load.rate else 16
    sent = confirmed = 0
    sent_at: dict[int, float] = {}
    latencies: list[float] = []
    out: set[int] = set()
    began = time.time()
    while True:
        now = time.time()
        room = load.window - len(out) if load.window else BATCH
        if load.rate:
            room = min(room, int((now - began) * load.rate) - sent)
        if now < until and room > 0:
            tags = range(sent + 1, sent + 1 + min(room, BATCH))
            sent = tags[-1]
            STAMP.pack_into(frames, body_at, now)
            client.socket.sendall(frames * len(tags))
            if load.window:
                out.update(tags)
                sent_at.update(dict.fromkeys(tags[-tags[0] % every :: every], now))
        elif now >= until and not out:
            break
        is_full = now >= until or len(out) >= load.window
        wait_s = SILENCE_S if is_full else 0.001 if load.rate else 0
        if not load.window or not select.select([client.socket], [], [], wait_s)[0]:
            continue
        for event in client.receive():
            assert isinstance(event, Ack), event
            now, last = time.time(), event.delivery_tag
            done = range(confirmed + 1 if event.multiple else last, last + 1)
            out.difference_update(done)
            timed = done[-done.start % every :: every]
            latencies += [now - sent_at.pop(tag) for tag in timed if tag in sent_at]
            if event.multiple:
                confirmed = last
    pipe.send((sent, latencies))


def consume(url: str, load: Load, until: float, pipe: Connection) -> None:
    """Consume, and acknowledge if `load` says so; report the count and latencies (s)."""
    client = Client(url)
    client.send_frame(1, spec.BasicQos(prefetch_count=PREFETCH))
    client.expect(spec.BasicQosOk)
    client.send_frame(1, spec.BasicConsume(queue=QUEUE, no_ack=not load.is_durable))
    client.expect(spec.BasicConsumeOk)
    client.socket.settimeout(3)
    count = 0
    latencies: list[float] = []
    every = 1 if load.window == 1 or load.rate else 16
    try:
        while True:
            events = client.receive()
            now = time.time()
            if now < until:
                count += len(events)
            for event in events:
                assert isinstance(event, Delivery), event
                if event.delivery_tag % every == 0:
                    latencies.append(now - STAMP.unpack_from(event.body)[0])
            if load.is_durable:
                client.send_frame(1, spec.BasicAck(delivery_tag=event.delivery_tag, multiple=True))
    except TimeoutError:
        pass
    pipe.send((count, latencies))


def cpu_seconds(pids: list[int]) -> float:
    total = 0
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        total += int(fields[11]) + int(fields[12])
    return total / TICKS


def quantile(values: list[float], at: float) -> float:
    return sorted(values)[int(len(values) * at)] * 1_000 if values else 0.0


def run(urls: list[str], load: Load, seconds: float, pids: list[int]) -> Measured:
    asking = Client(urls[0])
    asking.socket.close()
    until = time.time() + seconds + 1
    ours, theirs = multiprocessing.Pipe()
    ours_too, theirs_too = multiprocessing.Pipe()
    before = cpu_seconds(pids)
    began = time.time()
    clients = [
        multiprocessing.Process(target=consume, args=(urls[-1], load, until, theirs_too)),
        multiprocessing.Process(target=produce, args=(urls[0], load, until, theirs)),
    ]
    for client in clients:
        client.daemon = True
        client.start()
    # Or the end of a client that failed would not be heard.
    theirs.close()
    theirs_too.close()
    sent, confirm_s = ours.recv()
    took = time.time() - began
    count, deliver_s = ours_too.recv()
    cpu = cpu_seconds(pids) - before
    for client in clients:
        client.join()
    return Measured(
        rate=(sent if load.window else count) / took,
        consumed=count / took,
        cpu_us=cpu / sent * 1e6,
        confirm_ms=(quantile(confirm_s, 0.5), quantile(confirm_s, 0.99)),
        delivery_ms=(quantile(deliver_s, 0.5), quantile(deliver_s, 0.99)),
        version=asking.version,
    )


def declare_many(urls: list[str], count: int, pids: list[int]) -> str:
    """Declare `count` replicated queues, and say how fast that was and what it cost."""
    clients = [Client(urls[number % len(urls)]) for number in range(DECLARERS)]
    before, began = cpu_seconds(pids), time.monotonic()
    names = iter(range(count))

    def declare_next(client: Client) -> bool:
        number = next(names, None)
        if number is not None:
            arguments = {"x-queue-type": "quorum"}
            queue = spec.QueueDeclare(queue=f"q-{number}", durable=True, arguments=arguments)
            client.send_frame(1, queue)
        return number is not None

    waiting = {client.socket: client for client in clients if declare_next(client)}
    while waiting:
        answered = select.select(list(waiting), [], [], SILENCE_S)[0]
        assert answered, f"no answer within {SILENCE_S:g} s"
        for one in answered:
            waiting[one].expect(spec.QueueDeclareOk)
            if not declare_next(waiting[one]):
                del waiting[one]
    took, cpu = time.monotonic() - began, cpu_seconds(pids) - before
    for client in clients:
        client.socket.close()
    rate, cpu_ms = count / took, cpu / count * 1e3
    return f"{count} queues in {took:.1f} s: {rate:.0f} a second, {cpu_ms:.1f} ms of CPU each"


def compare_declares(count: int, program: Path) -> None:
    """Print how long each broker takes, with three nodes."""
    with tempfile.TemporaryDirectory(prefix="leveret-bench-") as folder:
        clusters = start(Path(folder), 3, program)
        try:
            for name, cluster in clusters.items():
                pids = processes_of([node.pid for node in cluster.nodes])
                print(f"{name}: {declare_many(cluster.urls, count, pids)}", flush=True)
        finally:
            stop(clusters)


def processes_of(groups: list[int]) -> list[int]:
    """Return the processes of these groups: RabbitMQ's are a shell and what it started."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError):  # it has ended
                fields = (entry / "stat").read_text().rsplit(")", 1)[1].split()
                if int(fields[2]) in groups:
                    found.append(int(entry.name))
    return found


def start(folder: Path, count: int, program: Path) -> dict[str, ProcessCluster]:
    """Start a cluster of `count` nodes of each broker; the caller closes them.

    program: RabbitMQ's server; without it there is only Leveret.
    """
    clusters: dict[str, ProcessCluster] = {}
    try:
        for name in (LEVERET, RABBITMQ):
            place = folder / f"{name}-{count}"
            place.mkdir()
            if name == LEVERET:
                clusters[name] = LeveretCluster(
                    place, LoopbackHosts(count), count=count, settings=DEFAULTS
                )
            elif program.exists():
                clusters[name] = RabbitCluster(place, count=count, program=program)
        for cluster in clusters.values():
            cluster.launch()
        for name, cluster in clusters.items():
            print(f"starting {name}, {count} node{'s' * (count > 1)}", flush=True)
            trio.run(partial(cluster.wait_healthy, within_s=START_WITHIN_S))
        time.sleep(SETTLE_S)
    except BaseException:
        stop(clusters)
        raise
    return clusters


def stop(clusters: dict[str, ProcessCluster]) -> None:
    for cluster in clusters.values():
        cluster.close()


def compare(seconds: float, program: Path) -> list[Row]:
    """Measure both brokers at each load, in turn.

    Raises:
        TimeoutError: it takes longer than `TOTAL_S`.
    """
    began = time.monotonic()
    rows: list[Row] = []
    with tempfile.TemporaryDirectory(prefix="leveret-bench-") as folder:
        for count in sorted({load.nodes for load in LOADS}):
            clusters = start(Path(folder), count, program)
            try:
                pids = {
                    name: processes_of([node.pid for node in cluster.nodes])
                    for name, cluster in clusters.items()
                }
                for load in (load for load in LOADS if load.nodes == count):
                    figures: dict[str, Measured] = {}
                    for name, cluster in clusters.items():
                        if time.monotonic() - began > TOTAL_S:
                            raise TimeoutError(f"not done within {TOTAL_S / 60:.0f} minutes")
                        is_quorum = name == RABBITMQ and count > 1
                        declare(cluster.urls[0], load, quorum=is_quorum)
                        figures[name] = run(cluster.urls, load, seconds, pids[name])
                        done = len(rows) + len(figures) / len(clusters)
                        print(
                            f"{done / len(LOADS):4.0%} {time.monotonic() - began:4.0f} s  "
                            f"{load.name}, {name}: {figures[name].rate:,.0f} a second",
                            flush=True,
                        )
                    rows.append(Row(load, figures))
            finally:
                stop(clusters)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("urls", nargs="*")
    parser.add_argument("--window", type=int, action="append")
    parser.add_argument("--size", type=int, default=1024)
    parser.add_argument("--seconds", type=float, default=6)
    parser.add_argument("--quorum", action="store_true")
    parser.add_argument("--pids", type=lambda text: [int(p) for p in text.split(",")], default=[])
    parser.add_argument("--declares", type=int, help="declare so many replicated queues instead")
    parser.add_argument("--save", type=Path, help="the page that gets the table and its plot")
    parser.add_argument(
        "--rabbitmq", type=Path, default=PROGRAM.parent, help="the folder of its rabbitmq-server"
    )
    options = parser.parse_args()
    program = options.rabbitmq / PROGRAM.name
    if options.urls:
        for window in options.window or [1, 100, 1000]:
            load = Load(f"window {window}", window=window, size=options.size)
            declare(options.urls[0], load, quorum=options.quorum)
            figures = run(options.urls, load, options.seconds, options.pids)
            print(table_of([Row(load, {"broker": figures})]), flush=True)
        return
    # A broker must not outlive an end from outside either.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    if options.declares:
        compare_declares(options.declares, program)
        return
    rows = compare(options.seconds, program)
    print(table_of(rows))
    if not program.exists():
        print(f"there is no {program} (apt-get install rabbitmq-server): nothing is saved")
    elif options.save is not None:
        save(options.save, rows, seconds=options.seconds)
        print(f"saved in {options.save}")


if __name__ == "__main__":
    main()
