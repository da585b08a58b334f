"""The client for programs without an event loop: scripts, threads, Django, Flask.

It has the same core and the same names as `leveret.client`, without `async` and `await`:

    with connect("amqp://guest:guest@localhost/") as connection:
        channel = connection.channel()
        channel.declare_queue("hello")
        channel.publish(b"Hello, hare!", "hello")
        for message in channel.consume("hello"):
            print(message.body)
            message.ack()

`Producer` serializes and publishes values, and `Consumer` handles them in threads.

Connections and channels may be used by any number of threads. Each connection has a background
thread that reads, sends heartbeats while the program is busy, and reconnects. In a forked child a
robust connection opens its own socket on first use. Operations in progress stay with the parent.
"""

from .channel import Channel
from .connection import Connection, connect
from .consumer import Consumer
from .deliveries import Deliveries
from .message import Message
from .producer import Producer
from .publisher import Publisher

__all__ = [
    "Channel",
    "Connection",
    "Consumer",
    "Deliveries",
    "Message",
    "Producer",
    "Publisher",
    "connect",
]
