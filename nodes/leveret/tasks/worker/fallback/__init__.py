"""How workers own tasks without resumable deliveries: by task ID, with leases and claims.

It serves RabbitMQ, clusters before format 10, and queues that older workers consume, too.
"""
