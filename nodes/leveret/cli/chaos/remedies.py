"""What to do about each kind of finding, in the words of each client library."""

from __future__ import annotations

from typing import Final

LIBRARIES: Final = {
    "aiormq": "aio-pika",
    "aio-pika": "aio-pika",
    "pika": "pika",
    "py-amqp": "Celery",
    "amqplib": "amqplib",
    "leveret": "Leveret",
}
"""The library for a word in the `product` that a client names when it logs in."""

_RECONNECT: Final = {
    "": "After any connection error, connect again, and start the consumers anew.",
    "pika": "Catch `AMQPError` and `AMQPConnectorException` in a loop around the whole connection.",
    "aio-pika": "Use `connect_robust`, and catch the errors of `publish`.",
    "Celery": "Keep `broker_connection_retry` on, and catch the errors of `delay()`.",
    "amqplib": "Listen for the connection's `error` event, and reconnect on `close`.",
    "Leveret": "Don't pass `robust=False`.",
}
REMEDIES: Final = {
    "no-confirms": {
        "": "Turn on publisher confirms, and send a message again if its confirm doesn't come.",
        "pika": "Call `channel.confirm_delivery()`.",
        "aio-pika": "Don't pass `publisher_confirms=False`.",
        "Celery": 'Set `broker_transport_options = {"confirm_publish": True}`.',
        "amqplib": "Use `createConfirmChannel()` and `waitForConfirms()`.",
        "Leveret": "Don't pass `confirms=False`.",
    },
    "not-resent": {
        "": "Send an unconfirmed message again, unless you report the error to your own caller.",
        "Celery": "Keep `task_publish_retry` on, and repeat a `delay()` that raises.",
    },
    "auto-ack": {
        "": "Acknowledge each message after its work is done.",
        "pika": "Drop `auto_ack=True`, and call `basic_ack`.",
        "aio-pika": "Drop `no_ack=True`, and use `async with message.process(requeue=True)`.",
        "amqplib": "Drop `noAck: true`, and call `channel.ack(message)`.",
        "Leveret": "Drop `no_ack=True`, and call `message.ack()`.",
    },
    "early-ack": {
        "": "Acknowledge each message only after its work is done.",
        "Celery": "Set `task_acks_late = True` and `task_reject_on_worker_lost = True`.",
    },
    "no-reconnect": _RECONNECT,
    "no-heartbeat": {
        "": "Set a heartbeat of a few seconds.",
        "pika": "Add `?heartbeat=2&stack_timeout=2` to the URL.",
        "aio-pika": "Add `?heartbeat=2` to the URL, and pass `timeout` to `connect` and `publish`.",
        "Celery": "For workers, set `broker_heartbeat = 4`. For callers, set `read_timeout` and "
        "`write_timeout` to 3 in `broker_transport_options`, beside `confirm_publish`.",
        "amqplib": "Add `?heartbeat=2` to the URL, and pass `{timeout: 2000}` to `connect`.",
        "Leveret": "Leave `heartbeat` out of the URL, because the default is quicker.",
    },
    "transient-queue": {
        "": "Declare the queue as durable, so that it is replicated.",
        "pika": "Pass `durable=True` to `queue_declare`.",
        "aio-pika": "Pass `durable=True` to `declare_queue`.",
        "Celery": "Drop `durable=False` from the `Queue`.",
        "amqplib": "Pass `durable: true` to `assertQueue`.",
    },
    "repeats": {
        "": "Make the handler safe to run twice: store a unique key of the message together with "
        "its effect, and skip known keys.",
        "Celery": "A task's `request.id` is such a key.",
    },
    "one-address": {
        "": "Try the addresses of all nodes in turn, unless production has a load balancer. They "
        "are in `AMQP_URLS`.",
        "Celery": "Set `broker_url` to a list.",
    },
    "quiet-publisher": {
        "": "If it waits for a reply, add a timeout and ask again, because replies can get lost."
    },
    "backlog": {
        "": "Acknowledge every message, also after a reconnect. If one takes long, raise "
        "--patience. If these messages are due later, add --check, which then decides."
    },
    "failed-start": {"": "Make sure that the command works against `leveret cluster`."},
    "no-traffic": {
        "": "Let a command publish for the whole run, to the address in `AMQP_URL`. If your "
        "commands are slow to start, raise --patience."
    },
    "check-failed": {"": "Look for the cause in the other findings, and in the commands' logs."},
}


def remedy_for(kind: str, product: str) -> str:
    """Return the general remedy, and the one for the client's library if there is one."""
    remedies = REMEDIES[kind]
    library = next((name for word, name in LIBRARIES.items() if word in product.lower()), None)
    if library is None or library not in remedies:
        return remedies[""]
    return f"{remedies['']} With {library}: {remedies[library]}"
