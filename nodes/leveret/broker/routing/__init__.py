"""Routing: the exchange types, and the traversal of bindings to queues. No I/O."""
