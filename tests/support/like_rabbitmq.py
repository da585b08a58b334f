"""Lets a broker in memory pass for RabbitMQ, so that clients use none of Leveret's extensions."""

import pytest

from leveret.protocols.amqp091.handshake import CAPABILITIES


def hide_extensions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(CAPABILITIES, "publisher_deduplication")
