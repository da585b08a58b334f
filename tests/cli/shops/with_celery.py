"""A shop with Celery; see `ledger.py`."""

import time

from celery import Celery
from kombu import Exchange, Queue
from ledger import HEARTBEAT, INTERVAL_S, MISTAKES, QUEUE, ROLE, note, on_error, ship

app = Celery("shop")
app.conf.update(
    task_default_queue=QUEUE,
    task_queues=[Queue(QUEUE, Exchange(QUEUE), QUEUE, durable="transient-queue" not in MISTAKES)],
    task_acks_late="early-ack" not in MISTAKES,
    broker_transport_options={"confirm_publish": "no-confirms" not in MISTAKES},
    broker_connection_retry="no-reconnect" not in MISTAKES,
    task_publish_retry="no-reconnect" not in MISTAKES,
)
if HEARTBEAT:
    app.conf.update(broker_heartbeat=4, broker_connection_timeout=2)
    app.conf.broker_transport_options.update(read_timeout=3, write_timeout=3)
task = app.task(ship)

if ROLE == "receive":
    app.worker_main(["worker", "--concurrency", "1", "--hostname", QUEUE])
order = 0
while ROLE == "send":
    try:
        task.delay(order)
        note("sent", order)
        order += 1
    except Exception as error:  # noqa: BLE001 - kombu raises many kinds
        on_error(error)
    time.sleep(INTERVAL_S)
