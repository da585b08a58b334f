"""What the first release stored opens whole: `tests/support/write_released_data.py` made it."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path

import pika
from pika.adapters.blocking_connection import BlockingChannel

from tests.cluster.conftest import NodeMaker, Opener
from tests.support.cluster.ctl import ctl as run_ctl
from tests.support.waiting import WITHIN_S
from tests.support.write_released_data import ARCHIVE, DEFINITIONS

MESSAGES = {
    "classic": [0, 1, 2],
    "quorum": [1, 2],
    "single": [0, 1, 2],
    "moved": [0, 1, 2],
    "source": [],
    "limited": [0, 1, 2],
    "priorities": [0, 0, 0],
    "dying": [2],
    "dead": [0, 1],
    "many": list(range(150)),
    "paused": [],
}
"""By queue the numbers of its messages, in order."""


def ctl(data: Path, *arguments: str) -> str:
    done = run_ctl(*arguments, "--data-dir", str(data))
    assert done.returncode == 0, done.stderr
    return done.stdout


def contains(now: object, then: object) -> bool:
    """Whether all that was told then is told now; there may be more of each thing."""
    if isinstance(then, dict) and isinstance(now, dict):
        return all(key in now and contains(now[key], value) for key, value in then.items())
    if isinstance(then, list) and isinstance(now, list):
        return len(now) == len(then) and all(map(contains, now, then))
    return now == then


def take(channel: BlockingChannel, queue: str) -> list[bytes]:
    bodies = []
    while (got := channel.basic_get(queue, auto_ack=True))[0] is not None:
        bodies.append(got[2])
    return bodies


def test_a_data_folder_of_the_first_release_opens_whole(
    tmp_path: Path, make_node: NodeMaker, connect: Opener
) -> None:
    with tarfile.open(ARCHIVE) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        archive.extractall(tmp_path)
    data = tmp_path / "data"
    then = json.loads((data / DEFINITIONS).read_text())
    node = make_node("consensus.shards=2", data=data)

    for _ in range(2):  # as it was, and as this program writes it
        node.start()
        now = json.loads(ctl(data, "export_definitions", "-"))
        for kind in then.keys() - {"rabbit_version", "rabbitmq_version", "product_version"}:
            assert contains(now[kind], then[kind]), (kind, now[kind])
        (delayed,) = json.loads(ctl(data, "peek", "delayed", "-p", "hares", "--json"))
        assert "delayed 0" == delayed["payload"]
        assert delayed["state"] in ("delayed", "ready"), "due 49 days after it was written"
        assert 0 == node.stop()

    node.start()
    channel = connect(node.urls[0].rstrip("/") + "/hares").channel()
    found = {queue: take(channel, queue) for queue in MESSAGES}
    dead = [b"dying %d" % number for number in MESSAGES["dead"]]
    assert dead == found.pop("dead")
    assert [b"source %d" % number for number in MESSAGES["moved"]] == found.pop("moved")
    for queue, bodies in found.items():
        assert [b"%s %d" % (queue.encode(), number) for number in MESSAGES[queue]] == bodies

    ctl(data, "resume_queue", "paused", "-p", "hares")
    assert 3 == len(take(channel, "paused"))
    channel.basic_qos(prefetch_count=20)
    stream = channel.consume(
        "stream", arguments={"x-stream-offset": "first"}, inactivity_timeout=WITHIN_S
    )
    read: list[bytes | None] = []
    for method, _, body in stream:
        read.append(body)
        if method is None or len(read) == 20:
            break
        channel.basic_ack(method.delivery_tag)
    assert [b"stream %d" % number for number in range(20)] == read
    channel.cancel()

    hare = pika.BasicProperties(headers={"ears": "long"}, delivery_mode=2)
    channel.confirm_delivery()
    channel.basic_publish("topics", "hare.brown", b"routed", hare, mandatory=True)
    assert [b"routed"] == take(channel, "classic")
