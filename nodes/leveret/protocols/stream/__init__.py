"""RabbitMQ's stream protocol, on the same streams as AMQP.

Publishers append chunks to the stream's shard, and subscriptions read them from the replica on
their own node. Neither looks into single messages. Read `frames` first, then `connection`.
"""
