"""Queues: their replicated state machine, their leader, and their actor on each node."""
