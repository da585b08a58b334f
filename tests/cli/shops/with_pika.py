"""A shop with pika; see `ledger.py`."""

import time

import pika
from ledger import HEARTBEAT, INTERVAL_S, MISTAKES, QUEUE, ROLE, URLS, note, on_error, ship


def receive(channel, delivery, properties, body):
    ship(body)
    if "auto-ack" not in MISTAKES:
        channel.basic_ack(delivery.delivery_tag)


order = 0
for url in URLS:
    try:
        connection = pika.BlockingConnection(
            pika.URLParameters(f"{url}?stack_timeout=2&{HEARTBEAT}")
        )
        channel = connection.channel()
        if "deletes" in MISTAKES and ROLE == "receive":
            channel.queue_delete(QUEUE)
        channel.queue_declare(QUEUE, durable="transient-queue" not in MISTAKES)
        if "no-confirms" not in MISTAKES:
            channel.confirm_delivery()
        while ROLE == "send":
            channel.basic_publish("", QUEUE, b"%d" % order)
            note("sent", order)
            order += 1
            connection.sleep(INTERVAL_S)
        channel.basic_consume(QUEUE, receive, auto_ack="auto-ack" in MISTAKES)
        channel.start_consuming()
    except Exception as error:  # noqa: BLE001 - a timeout while connecting is no AMQPError
        on_error(error)
        time.sleep(INTERVAL_S)
