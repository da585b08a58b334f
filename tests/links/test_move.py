"""`leveret ctl move_from_rabbitmq`. A second Leveret stands in for RabbitMQ, whose API it has."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from leveret.amqp import Properties
from leveret.cli.ctl import move
from leveret.cli.main import cli
from leveret.client import blocking
from leveret.testing import broker
from tests.support.nodes import node


def ctl(folder: Path, *arguments: str, typed: str | None = None) -> Result:
    command = ["ctl", *arguments, "--data-dir", str(folder / "data")]
    return CliRunner().invoke(cli, command, input=typed, prog_name="leveret")


def test_queues_and_streams_move_once_their_consumers_have_left(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(move, "POLL_INTERVAL_S", 0.01)
    new, signed = node(tmp_path), Properties(user_id="guest", delivery_mode=2)
    with broker(settings={"management.listen": "127.0.0.1:0"}).in_thread() as old:
        client = blocking.connect(old.url, name="packer")
        channel = client.channel()
        for name, arguments in (("orders", {}), ("log", {"x-queue-type": "stream"})):
            channel.declare_queue(name, arguments=arguments)
            channel.bind_queue(name, "amq.topic", "#")
        for key in ("a", "b"):
            channel.publish(b"", key, exchange="amq.topic", properties=signed)
        real_poll = move.Move.poll

        def poll(self: move.Move) -> list[move.QueueProgress]:
            """Let the old broker's consumer leave once the command has reported it."""
            queues = real_poll(self)
            if any("waits" in one.state for one in queues):
                client.close()
            return queues

        monkeypatch.setattr(move.Move, "poll", poll)
        new.start()
        try:
            with channel.consume("orders", prefetch=1) as orders:
                next(orders)
                url = old.management_urls[0].replace("//", "//guest@")
                result = ctl(tmp_path, "move_from_rabbitmq", url, typed="guest\n")
            assert result.exit_code == 0, result.output
            assert ctl(tmp_path, "shovel_status", "-q").output == ""
            with blocking.connect(new.urls[0]) as connection, connection.channel() as here:
                moved = [here.get("orders"), here.get("orders")]
                with here.consume("log", offset="first") as stream:
                    moved += [next(stream), next(stream)]
        finally:
            new.kill()

    assert "'orders' in '/': waits for its consumers to switch" in result.output
    assert "connections to RabbitMQ: 1 (packer at 127.0.0.1)" in result.output
    assert "0 messages moved, 3 left" in result.output
    assert "The move of 2 queues is complete" in result.output
    assert [one.routing_key for one in moved] == ["a", "b", "a", "b"]
    assert {(one.exchange, one.properties.user_id) for one in moved} == {("amq.topic", "guest")}


@pytest.mark.parametrize("url", ["amqp://ann:hush@host", "http://ann:hu/sh@host", "host:15672"])
def test_a_wrong_address_is_explained_without_its_password(url: str, tmp_path: Path) -> None:
    result = ctl(tmp_path, "move_from_rabbitmq", url)

    assert (result.exit_code, "http://USER@HOST:15672" in result.output) == (2, True)
    assert "hu" not in result.output
