"""AMQP 1.0, on the same queues and exchanges, and the same port, as AMQP 0-9-1.

Addresses, conditions and conversions are RabbitMQ 4's.
"""
