"""STOMP: versions 1.0 to 1.2, on the same queues and exchanges as AMQP.

Destinations and error texts are those of RabbitMQ's STOMP plugin.
"""
