"""MQTT 3.1 to 5.0, on the same queues and exchanges as AMQP.

Topics are routing keys of the exchange `amq.topic`, and each client's session is a queue.
"""
