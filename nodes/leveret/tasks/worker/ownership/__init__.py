"""Keeps a running call with its worker: by resuming its delivery, or on RabbitMQ by a lease."""
