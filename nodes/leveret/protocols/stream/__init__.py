"""RabbitMQ's stream protocol, on the same streams as AMQP.

Publishers append chunks to the stream's shard, and subscriptions read them from the replica on
their own node. Neither of them parses individual messages. Read `frames` first, then `connection`.
"""
