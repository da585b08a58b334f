"""AMQP 1.0 as a listener's dialect."""

from __future__ import annotations

from functools import partial

from leveret.broker.connections.dialect import Dialect
from leveret.catalog.catalog import Catalog

from .connection import Amqp10Connection
from .login import Codec, Login
from .management import Respond
from .senders import Senders

BEGINNINGS = (b"AMQP\x03", b"AMQP\x00\x01")
"""The first bytes that its clients send. They use the same port as clients of AMQP 0-9-1."""


def amqp10(respond: Respond, catalog: Catalog) -> Dialect:
    """Return the dialect. `respond` answers the requests to the management node."""
    actor = partial(Amqp10Connection, respond=respond, senders=Senders(catalog))
    return Dialect("{1,0}", Codec, Login, actor)
