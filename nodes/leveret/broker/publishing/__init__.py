"""Batches of publishes on their way to the queues, and the limits on them."""
