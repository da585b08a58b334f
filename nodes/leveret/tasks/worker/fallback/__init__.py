"""How workers own tasks without resumable deliveries: by task ID, with leases and claims.

It serves RabbitMQ, clusters before format 10, and messages that an older worker may have held.
Its leases also stand in for messages that were acknowledged early.
"""
