"""Requests that have to wait for the catalog, or for a queue's leader.

Each is a coroutine that runs outside the connection's actor, and raises `AmqpError` if the request
is refused. All protocols call them.
"""
