"""STOMP: versions 1.0 to 1.2, on the same queues and exchanges as AMQP.

Destinations are queues and exchanges, as RabbitMQ's plug-in has it, whose error texts these are.
"""
