"""What Celery projects import from kombu, in the same places.

`install_as_celery()` also has `import kombu` find this. Programs that speak to a broker themselves
are better served by `leveret.client`; kombu itself works with a Leveret broker, too.
"""

from __future__ import annotations

from leveret.tasks.bootsteps import Consumer
from leveret.tasks.ids import new_id as uuid
from leveret.tasks.routing import Exchange, Queue, binding

from .connection import Connection, Message, Producer

__all__ = ["Connection", "Consumer", "Exchange", "Message", "Producer", "Queue", "binding", "uuid"]

__version__ = "5.6.0"
"""The version of kombu whose interface this is a part of."""
