"""The operations of the async client and the blocking client."""

from contextlib import suppress
from dataclasses import replace
from functools import wraps
from queue import SimpleQueue

import trio

from leveret import client
from leveret.client import Claim, ClientError, Properties, blocking
from leveret.client.any_client import run_blocking
from tests.size.aging.installation import repeats


class AsAsync:
    """Gives an object of the blocking client the syntax of the async one."""

    def __init__(self, wrapped):
        self.wrapped = wrapped

    def __getattr__(self, name):
        return AsAsync(getattr(self.wrapped, name))

    def __call__(self, *args, **options):
        return AsAsync(self.wrapped(*(getattr(arg, "wrapped", arg) for arg in args), **options))

    def __await__(self):
        yield from ()
        return self

    async def __aenter__(self):
        return AsAsync(self.wrapped.__enter__())

    async def __aexit__(self, *error):
        return self.wrapped.__exit__(*error)

    async def __anext__(self):
        return AsAsync(next(self.wrapped))


def repeats_in_both_clients(**operations):
    def register(scenario):
        @wraps(scenario)
        def in_blocking_client(site):
            connection = AsAsync(site.blocking_connection)
            site = replace(site, connection=connection, channel=AsAsync(site.blocking_channel))
            run_blocking(scenario(site, AsAsync(blocking)))

        @wraps(scenario)
        async def in_async_client(site):
            await scenario(site, client)

        in_blocking_client.__name__ = f"blocking_{scenario.__name__}"
        repeats(**{f"blocking_{kind}": names for kind, names in operations.items()})(
            in_blocking_client
        )
        return repeats(**operations)(in_async_client)

    return register


@repeats_in_both_clients(
    client="connect", Connection="channel close update_secret", Channel="close set_prefetch"
)
async def connections(site, library):
    async with library.connect(site.url) as connection:
        async with connection.channel() as channel:
            await channel.declare_queue(exclusive=True)
            await channel.set_prefetch(1)
            await channel.close()
        await connection.close()
    await site.connection.update_secret("guest")


@repeats_in_both_clients(
    Channel="""declare_queue declare_exchange bind_queue bind_exchange unbind_queue unbind_exchange
    purge_queue delete_queue delete_exchange declare_super_stream delete_super_stream"""
)
async def declarations(site, _):
    channel = site.channel
    name = site.new_name()
    await channel.declare_queue(name)
    await channel.declare_exchange(name)
    await channel.bind_queue(name, "amq.topic", name)
    await channel.bind_queue("work", name)
    await channel.bind_queue("work", "amq.direct", name)
    await channel.unbind_queue("work", "amq.direct", name)
    await channel.bind_exchange(name, "amq.direct", name)
    await channel.bind_exchange("amq.fanout", "amq.direct", name)
    await channel.unbind_exchange("amq.fanout", "amq.direct", name)
    await channel.publish(b"", name, exchange="amq.topic")
    await channel.purge_queue(name)
    await channel.delete_queue(name)
    await channel.delete_exchange(name)
    await channel.delete_super_stream(await channel.declare_super_stream(name, 1))


@repeats_in_both_clients(Channel="consume", Deliveries="cancel", Queue="forget")
async def temporary_queues(site, _):
    channel = site.channel
    name = site.new_name()
    await channel.declare_exchange(name, auto_delete=True)
    queue = await channel.declare_queue(exclusive=True, auto_delete=True)
    await channel.bind_queue(queue, name)
    async with channel.consume(queue) as deliveries:
        await deliveries.cancel()
    (await channel.declare_queue(name, arguments={"x-expires": 60_000})).forget()


@repeats_in_both_clients(Channel="publish get wait_resumed", Message="ack nack reject release")
async def settlements(site, _):
    channel = site.channel
    await channel.publish(b"", "work", headers={site.new_name(): 1})
    await (await channel.get("work")).nack()
    async with channel.consume("work", resumable=True) as deliveries:
        await (await anext(deliveries)).release()
        await (await anext(deliveries)).reject(requeue=True)
        await (await anext(deliveries)).ack()
        await channel.wait_resumed()


@repeats_in_both_clients(Channel="transaction commit rollback")
async def transactions(site, _):
    async with site.connection.channel(confirms=False, transactional=True) as channel:
        async with channel.transaction():
            await channel.publish(b"", "log")
        await channel.publish(b"", "log")
        await channel.rollback()
        await channel.commit()


@repeats_in_both_clients(
    Channel="publisher read_keys delete_key", Publisher="send flush", Producer="send send_all flush"
)
async def streams(site, library):
    key = site.new_name()
    async with site.channel.publisher("log") as publisher:
        await publisher.send(b"", properties=Properties(correlation_id=key))
        await publisher.flush()
    async with library.Producer(site.connection, "log") as producer:
        await producer.send(1)
        await producer.send_all([2])
        await producer.flush()
    await site.channel.read_keys("log", [key])
    await site.channel.delete_key("log", key)


@repeats_in_both_clients(Channel="call reply")
async def errors(site, _):
    channel = site.channel
    with suppress(ClientError):
        await channel.publish(b"", site.new_name(), mandatory=True)
    with suppress(ClientError):
        await channel.declare_queue(site.new_name(), passive=True)
    with suppress(ClientError):
        await anext(channel.consume(site.new_name()))
    with suppress(ClientError):
        await channel.call(b"", "log", timeout_s=0.002)
    await channel.publish(b"", "work", properties=Properties(reply_to="log"))
    await channel.reply(await channel.get("work", no_ack=True), b"")


@repeats(
    Channel="publish_all publish_now claim check_held ack_confirmed release_ownership forget_queue",
    Connection="wait_interrupted",
    Publisher="ready",
)
async def owners(site):
    channel = site.channel
    name = site.new_name()
    await channel.claim(Claim("work", name, name))
    await channel.declare_queue(name, arguments={"x-expires": 60_000})
    channel.forget_queue(name)
    await channel.publisher("work").ready()
    await channel.publish_all([("", "work", Properties(), b"", False)])
    async with channel.consume("work", resumable=True) as deliveries:
        message = await anext(deliveries)
        await channel.check_held([message])
        await channel.ack_confirmed([message])
    async with channel.consume("work", owner=name) as deliveries:
        channel.release_ownership(deliveries.ownership)
    async with site.connection.channel(confirms=False) as unconfirmed:
        await unconfirmed.publish(b"", "log")
        unconfirmed.publish_now(b"", "log", properties=Properties())
    with trio.move_on_after(0):
        await site.connection.wait_interrupted()


@repeats(Consumer="run stop", Deliveries="hand_to")
async def consumers(site):
    async def handle(*_):
        consumer.stop()

    await site.channel.publish(b"", "work")
    consumer = client.Consumer(site.connection, "work", handle, resumable=True)
    await consumer.run()
    async with site.channel.consume("work", no_ack=True) as deliveries:
        await site.channel.publish(b"", "work")
        with trio.CancelScope() as scope:
            await deliveries.hand_to(lambda _: scope.cancel())


@repeats(
    blocking_Consumer="run stop", blocking_Deliveries="hand_to", blocking_Channel="publish_soon"
)
def blocking_consumers(site):
    site.blocking_channel.publish_soon(b"", "work").result()
    consumer = blocking.Consumer(
        site.blocking_connection, "work", lambda *_: consumer.stop(), concurrency=1
    )
    consumer.run()
    received = SimpleQueue()
    with site.blocking_channel.consume("work", no_ack=True) as deliveries:
        deliveries.hand_to(received.put, lambda: None)
        site.blocking_channel.publish(b"", "work")
        received.get()
