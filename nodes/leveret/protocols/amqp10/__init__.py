"""AMQP 1.0 on the broker's side.

It shares its port, queues and exchanges with AMQP 0-9-1. Addresses, error conditions and message
conversions are the same as in RabbitMQ 4.
"""
