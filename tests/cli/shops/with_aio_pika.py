"""A shop with aio-pika; see `ledger.py`."""

import asyncio

import aio_pika
from ledger import HEARTBEAT, INTERVAL_S, MISTAKES, QUEUE, ROLE, URLS, note, on_error, ship


async def receive(message):
    ship(message.body)
    if "auto-ack" not in MISTAKES:
        await message.ack()


async def main():
    order = 0
    for url in URLS:
        try:
            connection = await aio_pika.connect(f"{url}?{HEARTBEAT}", timeout=2)
            channel = await connection.channel(publisher_confirms="no-confirms" not in MISTAKES)
            queue = await channel.declare_queue(QUEUE, durable="transient-queue" not in MISTAKES)
            while ROLE == "send":
                await channel.default_exchange.publish(aio_pika.Message(b"%d" % order), QUEUE)
                note("sent", order)
                order += 1
                await asyncio.sleep(INTERVAL_S)
            await queue.consume(receive, no_ack="auto-ack" in MISTAKES)
            while not channel.is_closed or "no-reconnect" in MISTAKES:  # noqa: ASYNC110 - simple
                await asyncio.sleep(INTERVAL_S)
        # After missed heartbeats, aio-pika cancels the calls that wait.
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001
            on_error(error)
            await asyncio.sleep(INTERVAL_S)


asyncio.run(main())
